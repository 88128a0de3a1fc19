"""A major upgrade of PostgreSQL."""

import json

import kube
import manual
from bucket import bucket
from database import ORDERS
from kube import expect, same, wait
from scenario import Figures, scenario
from writer import undisturbed, writing

OLD_IMAGE = "localhost/regent:14"


def backed_up() -> int:
    """The major version of the newest backup."""
    listed = kube.shell(f"kubectl exec {ORDERS.primary()}-0 -- pgbackrest info --stanza=orders --output=json")
    stanza = json.loads(listed)[0]
    versions = {database["id"]: int(database["version"]) for database in stanza["db"]}
    return versions[stanza["backup"][-1]["database"]["id"]]


def has_version(major: int) -> None:
    ORDERS.settle()
    same(ORDERS.everywhere("SELECT current_setting('server_version_num')::int / 10000"), {major}, "the servers")
    same(ORDERS.status()["majorVersion"], major, "the version in the status")
    wait(f"a backup of version {major}", lambda: ORDERS.reports(BackedUp=True) and backed_up() == major, 180, every=2)


def refuses_one_version() -> None:
    before, both = kube.containers(ORDERS.labels), ORDERS.status()["image"]
    ORDERS.change(image=OLD_IMAGE)
    said = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 90)["Stalled"]["message"]
    expect("lacks PostgreSQL 15" in said, said)
    ORDERS.change(image=both)
    same(kube.containers(ORDERS.labels), before, "the containers")


def refuses_version_without_backups() -> None:
    """The image's pgBackRest supports PostgreSQL only up to 15."""
    ORDERS.change(image="localhost/regent:14-18", upgrade=None)
    ORDERS.settle(300)
    with undisturbed(ORDERS):
        ORDERS.change(upgrade={"to": 18, "step": "run"})
        stall = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 120)["Stalled"]
        kube.say(f"  {stall['message']}")
        expect(stall["reason"] == "UpgradeFailed" and "backup program" in stall["message"], stall)
        ORDERS.change(upgrade=None)
    has_version(14)


@scenario()
def major_upgrade() -> Figures:
    """An upgrade from 14 to 15 with backups and a writer. A rollback has the old rows, and needs both versions."""
    with bucket() as store, kube.namespace("upgraded"):
        coordinator = {"apiVersion": f"{kube.GROUP}/v1alpha1", "kind": "Coordinator", "metadata": {"name": "regent"}}
        kube.call("POST", "coordinators", "", coordinator | {"spec": {}})
        ORDERS.create(image=OLD_IMAGE)
        manual.follow("Back up to S3", store.variables)
        has_version(14)
        with writing(ORDERS) as before:
            pass
        with writing(ORDERS) as writers:
            manual.follow("Upgrade to a major version")
        has_version(15)
        ORDERS.change(upgrade={"step": "back"})
        has_version(14)
        before.check_rows()
        refuses_one_version()
        with writing(ORDERS):
            ORDERS.change(upgrade={"step": "discard"}, image=OLD_IMAGE)
            ORDERS.settle(300)
        has_version(14)
        same([it for name in ORDERS.pods() for it in kube.volume(name).glob("data.before-*")], [], "kept data")
        refuses_version_without_backups()
    return writers.figures()
