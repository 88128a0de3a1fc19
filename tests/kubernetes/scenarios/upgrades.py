"""A major upgrade of PostgreSQL."""

import kube
import manual
from database import ORDERS
from kube import expect, same, wait
from scenario import Figures, scenario
from writer import writing


def has_version(major: int) -> None:
    ORDERS.settle()
    same(ORDERS.everywhere("SELECT current_setting('server_version_num')::int / 10000"), {major}, "the servers")
    same(ORDERS.status()["majorVersion"], major, "the version in the status")


def refuses_one_version() -> None:
    before, both = kube.containers(ORDERS.labels), ORDERS.status()["image"]
    ORDERS.change(image=manual.IMAGE)
    said = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 90)["Stalled"]["message"]
    expect("lacks PostgreSQL 18" in said, said)
    ORDERS.change(image=both)
    same(kube.containers(ORDERS.labels), before, "the containers")


@scenario()
def major_upgrade() -> Figures:
    """A rehearsal and an upgrade beside a writer. The way back has the rows from before, and needs both versions."""
    with kube.namespace("upgraded"):
        manual.follow("Create a database")
        with writing(ORDERS) as before:
            pass
        with writing(ORDERS) as writers:
            manual.follow("Upgrade to a major version")
        has_version(18)
        ORDERS.change(upgrade={"step": "back"})
        has_version(15)
        before.check_rows()
        refuses_one_version()
        with writing(ORDERS):
            ORDERS.change(upgrade={"step": "discard"}, image=manual.IMAGE)
            ORDERS.settle(300)
        has_version(15)
        same([it for name in ORDERS.pods() for it in kube.volume(name).glob("data.before-*")], [], "kept data")
    return writers.figures()
