"""Day 2: changes of the resources, under writes."""

import json
import time

import kube
import manual
from database import ORDERS, changed
from kube import GROUP, expect, same, shell, wait
from scenario import Figures, scenario
from writer import undisturbed, writing


def running_images(labels: str, container: str) -> set[str]:
    statuses = (pod["status"] for pod in kube.select("pods", labels).values())
    every = (it for status in statuses for it in status["containerStatuses"] + status.get("initContainerStatuses", []))
    return {it["image"] for it in every if it["name"] == container}


@scenario()
def instances() -> Figures:
    """Down to two instances and up to three. The new one has every row."""
    before = ORDERS.pods().keys()
    with writing(ORDERS) as writers:
        manual.follow("Instances")
        same(ORDERS.one("SELECT count(*) FROM pg_stat_replication"), 2, "standbys when the wait ends")
    same(len(ORDERS.pods().keys() - before), 1, "new instances")
    same(writers.promotions(), 0, "promotions")
    return writers.figures()


@scenario()
def settings() -> Figures:
    """One setting that needs a reload, and one that needs a restart, as SHOW gives them on each instance."""
    with undisturbed(ORDERS):
        ORDERS.change(postgresql={"parameters": {"work_mem": "9MB"}})
    same(ORDERS.everywhere("SHOW work_mem"), {"9MB"}, "work_mem")
    with writing(ORDERS) as writers:
        manual.follow("Settings")
        same(ORDERS.everywhere("SHOW max_connections"), {"150"}, "max_connections when the wait ends")
    return writers.figures()


@scenario()
def setting_that_cannot_start() -> Figures:
    """A setting with which PostgreSQL cannot start stops one standby only, and a condition names it."""
    parameters = {"postgresql": {"parameters": {"shared_buffers": "4000GB"}}}
    with writing(ORDERS) as writers, changed("postgreses", "orders", parameters):
        said = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 40)["Stalled"]["message"]
        expect("spec.postgresql.parameters" in said and "shared memory" in said, said)
        # The failing standby's agent keeps the other one waiting for 60 s.
        time.sleep(70)
        writers.flow(within=5)
        same(ORDERS.status()["ready"], "2/3", "instances that serve")
    return writers.figures()


@scenario()
def lowered_setting() -> Figures:
    """A lower `max_connections` restarts the primary first, but not together with a setting that cannot start."""
    lower = str(int(ORDERS.one("SHOW max_connections")) - 10)
    started = ORDERS.one("SELECT pg_postmaster_start_time()")
    wrong = {"postgresql": {"parameters": {"max_connections": lower, "shared_buffers": "4000GB"}}}
    with writing(ORDERS) as writers:
        with changed("postgreses", "orders", wrong):
            said = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 40)["Stalled"]["message"]
            expect("spec.postgresql.parameters" in said and "shared memory" in said, said)
            writers.flow(within=5)
        ORDERS.settle()
        same(ORDERS.one("SELECT pg_postmaster_start_time()"), started, "the primary's start")
        ORDERS.change(postgresql={"parameters": {"max_connections": lower}})
        ORDERS.settle()
        same(ORDERS.everywhere("SHOW max_connections"), {lower}, "max_connections")
    return writers.figures()


@scenario()
def password() -> None:
    """After the manual's change, the Secret logs in with the new password, and the old one is refused."""
    old = kube.secret("orders-app")
    manual.follow("The application's password")
    new = kube.secret("orders-passwords")["app"]
    expect(new != old["password"], "the password has not changed")
    wait("a login with the new password", lambda: ORDERS.login()["password"] == new and ORDERS.one("SELECT 1"), 20)
    wait("the agents' passfile", lambda: kube.secret("orders-passwords")["pgpass"].endswith(f":app:{new}\n"), 20)
    said = shell(f"! psql '{old['uri']}' -c 'SELECT 1' 2>&1")
    expect("password authentication failed" in said, said)


@scenario()
def storage() -> Figures:
    """Each claim asks for the new size, without a restart. The test's volumes cannot grow."""
    with undisturbed(ORDERS) as writers:
        manual.follow("Storage")
    for name in ORDERS.pods():
        same(kube.get("persistentvolumeclaims", name)["spec"]["resources"]["requests"], {"storage": "20Gi"}, name)
    return writers.figures()


@scenario()
def new_image() -> Figures:
    """A new image of PostgreSQL takes exactly one switchover."""
    ORDERS.change(image=manual.IMAGE)
    ORDERS.settle()
    with writing(ORDERS) as writers:
        manual.follow("A new image")
        same(running_images(ORDERS.labels, "postgres"), {manual.NEW_IMAGE}, "images when the wait ends")
    same((writers.promotions(), ORDERS.status()["lastOperation"]["kind"]), (1, "switchover"), "changes of the primary")
    return writers.figures()


@scenario()
def new_regent() -> Figures:
    """A new image of Regent replaces the nodes and the agents, and no PostgreSQL restarts."""
    image = ({manual.IMAGE, manual.NEW_IMAGE} - {ORDERS.status()["regentImage"]}).pop()

    def agents() -> set[int]:
        return {pid for pod in ORDERS.pods().values() for pid in kube.processes(pod, "agent")}

    before = agents()
    with undisturbed(ORDERS) as writers:
        kube.patch("coordinators", "regent", {"image": image})
        ORDERS.settle(300)
        same(running_images(f"{GROUP}/coordinator=regent", "node"), {image}, "the nodes' images")
        ORDERS.change(regentImage=image)
        ORDERS.settle(300)
        same(running_images(ORDERS.labels, "install"), {image}, "the agents' images")
    same(len(before - agents()), 3, "agents that were replaced")
    return writers.figures()


@scenario()
def drain_blocked() -> Figures:
    """Without a candidate the primary is not evicted, and a condition says why."""
    primary = ORDERS.primary()
    with undisturbed(ORDERS) as writers:
        workers = [ORDERS.worker(name) for name in (*ORDERS.standbys(), primary)]
        shell(f"kubectl cordon {' '.join(workers)}")
        wait("DrainBlocked", lambda: ORDERS.reports(Stalled=True)["Stalled"]["reason"] == "DrainBlocked", 30)
        only = f"--pod-selector {GROUP}/instance={primary} --delete-emptydir-data"
        said = shell(f"! kubectl drain {workers[-1]} {only} --timeout 2s 2>&1")
        expect("disruption budget" in said, said)
        shell(f"kubectl uncordon {' '.join(reversed(workers))}")
    return writers.figures()


@scenario()
def pooler() -> None:
    """The application logs in through PgBouncer, which follows a switchover and a new password."""
    query = "SELECT inet_server_addr() WHERE NOT pg_is_in_recovery()"
    with changed("postgreses", "orders", {"pooler": {"instances": 1}}):
        before = wait("a login at the pooler", lambda: ORDERS.one(query, "orders-pooler"), 90)
        ORDERS.settle()
        kube.regent("switchover orders --reason test --wait")
        expect(ORDERS.one(query, "orders-pooler") != before, "the pooler still leads to the old primary")
        ORDERS.settle()
        old = ORDERS.login()
        manual.follow("The application's password")
        wait("the new password", lambda: ORDERS.login() != old and ORDERS.one(query, "orders-pooler"), 25)


@scenario()
def backups() -> None:
    """The manual's backup brings back rows that were deleted after it."""
    with writing(ORDERS):
        manual.follow("Backups")
    ORDERS.rows("DROP TABLE IF EXISTS precious; CREATE TABLE precious AS SELECT generate_series(1, 1000)")
    # pgBackRest compares the moment with the end of a backup in whole seconds.
    moment = ORDERS.one("SELECT clock_timestamp() FROM pg_sleep(2)").isoformat()
    ORDERS.rows("SELECT pg_sleep(0.1); DELETE FROM precious")
    kube.regent(f"database restore orders --to {moment} --yes --reason test")
    ORDERS.settle()
    same(ORDERS.everywhere("SELECT count(*) FROM precious"), {1000}, "rows after the restore")


@scenario()
def declared_drill() -> Figures:
    """A drill of the field `drills` loses the primary's zone once. Without the field, schedule and probe go."""

    def listed(key: str) -> list[kube.Object]:
        found: list[kube.Object] = json.loads(kube.regent("drill list orders -o json"))[key]
        return found

    def ended() -> list[kube.Object]:
        return [it for it in listed("drills") if it["name"] == name and it["outcome"]]

    hour, home = time.gmtime().tm_hour, ORDERS.primary()
    days = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
    window = {"days": days, "from": f"{(hour - 1) % 24:02}:00", "to": f"{(hour + 2) % 24:02}:00"}
    steps = [{"do": "lose_zone"}, {"do": "stay", "seconds": 5}]
    name = f"zone-{int(time.time())}"
    drill = {"name": name, "window": window, "steps": steps, "guards": {"lag_ms": 15_000}}
    with writing(ORDERS) as writers, changed("postgreses", "orders", {"drills": [drill]}):
        (run,) = wait("the drill", ended, every=3)
        same((run["outcome"], ORDERS.primary()), ("passed", home), run["reason"])
    wait("the end of the probe", lambda: "orders-probe" not in kube.select("deployments"))
    same(listed("schedules"), [], "schedules")
    return writers.figures()
