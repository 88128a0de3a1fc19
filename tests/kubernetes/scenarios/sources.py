"""A database starts from a bucket, from an outside primary, or from restored volumes."""

import json
import re
import shutil
import time

import kube
import manual
from bucket import Store, bucket
from database import ORDERS, Database, changed, temporary
from kube import GROUP, Object, expect, same, shell, wait
from scenario import Figures, scenario
from writer import writing

CLAIMS = "persistentvolumeclaims"
APPROVER = {"users": [{"name": "oncall", "role": "approver"}]}


def backups() -> list[Object]:
    listed = shell(f"kubectl exec {ORDERS.primary()}-0 -- pgbackrest info --stanza=orders --output=json")
    return list(json.loads(listed)[0]["backup"])


def archive_all() -> None:
    psql = f"kubectl exec {ORDERS.primary()}-0 -- psql -Atc"
    last = shell(f"{psql} 'SELECT pg_walfile_name(pg_switch_wal())'").strip()
    wait("the archive", lambda: shell(f"{psql} 'SELECT last_archived_wal FROM pg_stat_archiver'").strip() >= last, 60)


def keeps_schedule_and_retention() -> None:
    manual.follow("A backup now")
    before = backups()
    expect(len(before) >= 2, f"the request has added no backup: {before}")
    at = time.strftime("%H:%M", time.gmtime(time.time() + 75))
    ORDERS.change(backup={"schedule": {"at": [at], "zone": "UTC"}, "retention": {"backups": 2}})
    wait("the scheduled backup", lambda: len(found := backups()) == 2 and found[0] == before[-1], 150, every=5)
    expect(time.strftime("%H:%M", time.gmtime(backups()[1]["timestamp"]["start"])) >= at, "it came too early")


def copies_a_moment() -> None:
    """The copy first names an archive that does not exist."""
    ORDERS.rows("CREATE TABLE precious AS SELECT generate_series(1, 1000)")
    moment = ORDERS.one("SELECT clock_timestamp() FROM pg_sleep(2)").isoformat()
    ORDERS.rows("SELECT pg_sleep(0.1); DELETE FROM precious")
    archive_all()
    s3 = kube.get("postgreses", "orders")["spec"]["backup"]["s3"]
    source = {"backup": {"of": "typo", "to": moment, "s3": s3}}
    with temporary("copy", instances=2, backup={"s3": s3 | {"path": "copies"}}, source=source) as copy:
        said = wait("Stalled", lambda: copy.reports(Stalled=True), 180)["Stalled"]
        same(said["reason"], "RestoreFailed", said["message"])
        copy.change(source={"backup": {"of": "orders"}})
        copy.settle()
        same(copy.everywhere("SELECT count(*) FROM precious"), {1000}, "rows of the copy")


def drills_recovery(store: Store) -> None:
    """The drill's key can read production's archive, but neither write to it nor delete from it."""
    store.add_user("drill", "drill-only", manual.blocks("json")["Rehearse a recovery"][0])
    rows = ORDERS.one("SELECT count(*) FROM remembered")
    archive_all()
    shell("kubectl delete namespace drill --ignore-not-found")
    said = manual.follow("Rehearse a recovery", f"{store.variables} DRILL_KEY_ID=drill DRILL_KEY=drill-only")
    expect(re.search(r"remembered", said), f"the drill does not list production's table: {said}")
    count = "SELECT count(*) FROM remembered"
    restored = int(shell(f"kubectl exec -n drill orders-drill-1-0 -- psql -At app -c '{count}'"))
    expect(restored >= rows, f"the drill has {restored} of {rows} rows")
    info = "s3/backups/shop/archive/orders/archive.info"
    for words in (["cp", "policy.json", info], ["rm", info]):
        done = store.run_client(*words, login="drill:drill-only")
        expect(done.returncode != 0, f"the drill's key may run {words}: {done.stdout}")
    manual.follow("End the drill")
    ORDERS.reports(BackedUp=True)


@scenario()
def disaster() -> Figures:
    """Backups go to S3. The namespace and its volumes are lost, and the manifests bring each archived row back."""
    # The workers do not have enough CPU for the requests of three databases, so the usual one stops meanwhile.
    with changed("postgreses", "orders", {"stopped": True}), bucket() as store, kube.namespace("shop"):
        manual.follow("Create a database")
        with writing(ORDERS) as writers:
            manual.follow("Back up to S3", store.variables)
            # Adding `backup` replaces the pods, and writes really pause during that switchover.
            critical = [it for it in kube.events("orders") if "critical" in it and "switchover" not in it]
            same(critical, [], "critical events of a first start")
            keeps_schedule_and_retention()
            copies_a_moment()
            drills_recovery(store)
        archive_all()
        keys, volumes = kube.get("secrets", "s3")["data"], [kube.volume(name) for name in kube.select(CLAIMS)]
        shell("kubectl delete namespace shop --timeout 200s && kubectl create namespace shop")
        for volume in volumes:
            shutil.rmtree(volume)
        kube.call("POST", "secrets", "", {"metadata": {"name": "s3"}, "data": keys})
        began = time.monotonic()
        manual.follow("From a backup")
        back_s = time.monotonic() - began
        expect(ORDERS.login() != writers.login, "the password has outlived its namespace")
        writers.check_rows()
        ORDERS.settle()
        with writing(ORDERS):
            wait("a backup", lambda: ORDERS.reports(BackedUp=True), 180)
    return {"rows": len(writers.acks), "back_s": back_s}


def stop_archives(is_archived: bool) -> None:
    said = wait("the stop", lambda: ORDERS.reports(Reconciling=False, WalArchived=is_archived), 120)
    kube.say(f"  {said['WalArchived']['message']}")
    same(ORDERS.pods(), {}, "the pods")


@scenario()
def last_wal() -> None:
    """A stop and a deletion wait for a slow archive, and say so when it does not answer within the grace period."""
    with bucket() as store, kube.namespace("leaving"):
        manual.follow("Create a database")
        manual.follow("Back up to S3", store.variables)
        for stall_s, is_archived in ((15, True), (78, False)):
            ORDERS.rows(f"CREATE TABLE before_{stall_s} ()")
            with store.frozen():
                ORDERS.change(stopped=True)
                time.sleep(stall_s)
            stop_archives(is_archived)
            ORDERS.change(stopped=False)
            ORDERS.settle()
            expect("WalArchived" not in ORDERS.reports(), "the running database still has the stop's condition")
        wait("the archive", lambda: ORDERS.reports(BackedUp=True), 120)
        with writing(ORDERS) as writers:
            pass
        backup = kube.get("postgreses", "orders")["spec"]["backup"]
        with store.frozen():
            kube.delete("postgreses", "orders")
            time.sleep(10)
        wait("the deletion", lambda: not kube.select("postgreses"))
        event = "LastWalArchived: PostgreSQL shut down"
        expect(any(it.startswith(event) for it in kube.events("orders")), kube.events("orders"))
        writers.database = moved = Database("moved")
        moved.create(instances=2, backup=backup, source={"backup": {"of": "orders"}})
        moved.settle()
        writers.check_rows()


def keeps_privileges_until_asked(new: Database) -> None:
    attributes = "SELECT ARRAY[rolcreatedb, rolbypassrls] FROM pg_roles WHERE rolname = 'app'"
    same(new.one(attributes), [True, True], "CREATEDB and BYPASSRLS after the takeover")
    new.change(roles=[{"name": "app", "passwordSecret": {"name": "old-app"}, "bypassrls": False}])
    removals = wait("an event", lambda: [it for it in kube.events("new") if it.startswith("PrivilegeRemoved")], 40)
    expect(all("removed BYPASSRLS from the role app" in it for it in removals), removals)
    same(new.one(attributes), [True, False], "CREATEDB and BYPASSRLS after the change")


@scenario()
def takeover() -> Figures:
    """A service follows another one through its switchover, and takes over with its rows, password and privileges."""
    shell("kubectl delete secret follower --ignore-not-found")
    new = Database("new")
    with changed("coordinators", "regent", APPROVER), temporary("old", instances=2) as old:
        old.settle()
        shell(f"kubectl exec {old.primary()}-0 -- psql -c 'ALTER ROLE app CREATEDB BYPASSRLS'")
        try:
            with writing(old) as writers:
                manual.follow("From an outside primary")
                same(wait("rest", lambda: new.reports(Reconciling=False))["Ready"]["reason"], "Following", "Ready")
                kube.regent("switchover old --reason test --wait")
            wait("the rows at -ro", lambda: len(new.rows("SELECT key FROM remembered", "new-ro")) >= len(writers.acks))
            manual.follow("Take over")
            same(new.login(), writers.login, "the login")
            writers.database = new
            writers.check_rows()
            new.settle()
            keeps_privileges_until_asked(new)
            with writing(new):
                kube.regent("switchover new --reason test --wait")
        except kube.Failed as error:
            raise kube.Failed(f"{error}\n{kube.events('new')}") from error
        finally:
            new.remove()
    return writers.figures()


def restore_claims(labels: str) -> None:
    """Binds the same volumes to new claims of the old names, as a tool for backups of namespaces does."""
    old = kube.select(CLAIMS, labels)
    shell(f"kubectl delete pvc -l {labels} --timeout 120s")
    for name, claim in old.items():
        kube.patch("persistentvolumes", claim["spec"]["volumeName"], {"claimRef": None})
        notes = {key: value for key, value in claim["metadata"]["annotations"].items() if GROUP in key}
        metadata = {"name": name, "labels": claim["metadata"]["labels"], "annotations": notes}
        kube.call("POST", CLAIMS, "", {"metadata": metadata, "spec": claim["spec"]})


def awaits_approval(database: Database) -> None:
    said = wait("an approval request", lambda: database.reports(ApprovalNeeded=True), 240)["ApprovalNeeded"]["message"]
    kube.say(f"  {said}")
    expect("unknown" in said, said)
    database.reports(Ready=False)


@scenario()
def restored_volumes() -> None:
    """All volumes return under new claims, with and without those of the nodes. A person accepts the unknown loss."""
    nodes = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "Coordinator", "metadata": {"name": "regent"}}
    with kube.namespace("restored"):
        kube.call("POST", "coordinators", "", nodes | {"spec": APPROVER})
        ORDERS.create(instances=2)
        ORDERS.settle()
        with writing(ORDERS) as writers:
            pass
        shell("kubectl delete postgres orders")
        restore_claims(f"{GROUP}/instance")
        ORDERS.create(instances=2)
        awaits_approval(ORDERS)
        approve = re.findall(r"regent approve orders .*", kube.regent("approvals show orders"))[0]
        shell(f"kubectl exec deploy/regent-cli-oncall -- {approve.replace('...', 'test')}")
        ORDERS.settle()
        writers.check_rows()

        shell("kubectl delete postgres orders && kubectl delete coordinator regent --cascade=foreground")
        shell(f"kubectl delete services -l {GROUP}/coordinator")
        restore_claims(f"{GROUP}/coordinator")
        kube.call("POST", "coordinators", "", nodes | {"spec": {"newCluster": True}})
        ORDERS.create(instances=2)
        awaits_approval(ORDERS)
        wait("both agents", lambda: sum(bool(kube.processes(pod, "agent")) for pod in ORDERS.pods().values()) == 2)
        awaits_approval(ORDERS)
        kube.regent("resume orders --reason test")
        ORDERS.settle()
        writers.check_rows()
