"""Declared roles, databases and extensions."""

import kube
import manual
from database import ORDERS
from kube import expect, same, shell, wait
from scenario import Figures, scenario
from writer import writing

REPORTS = {"name": "reports", "passwordSecret": {"name": "reports-login"}}


def as_reports(query: str, password: str) -> object:
    return ORDERS.rows(query, user="reports", password=password, dbname="reports")


def stalls_with(words: str) -> None:
    wait(f"Stalled with {words}", lambda: words in ORDERS.reports(Stalled=True, Ready=True)["Stalled"]["message"], 40)


def has(catalog: str, column: str, name: str) -> bool:
    return bool(ORDERS.rows(f"SELECT 1 FROM {catalog} WHERE {column} = '{name}'"))


@scenario()
def roles() -> Figures:
    """Roles follow their Secrets, also after a switchover. A mistake is named, and only `absent` drops data."""
    shell("kubectl delete secret reports-login --ignore-not-found")
    with writing(ORDERS) as writers:
        manual.follow("Roles, databases and extensions")
        first = kube.secret("reports-login")["password"]
        as_reports("CREATE TABLE IF NOT EXISTS sums AS SELECT 7 AS n", first)
        same(ORDERS.one("SELECT similarity('a', 'a')"), 1, "a function of the extension")
        kube.regent("switchover orders --reason test --wait")
        second = "n\u00e4w ':\\$"
        kube.call("PATCH", "secrets", "/reports-login", {"stringData": {"password": second}})
        wait("the new password", lambda: as_reports("SELECT n FROM sums", second), 40)
        kube.call("PATCH", "secrets", "/reports-login", {"stringData": {"password": "with a break\n"}})
        stalls_with("line break")
        ORDERS.change(roles=[{"name": "reports", "inRoles": []}])
        event = "PrivilegeRemoved: removed membership in pg_read_all_data from the role reports"
        wait("an event", lambda: any(it.startswith(event) for it in kube.events("orders")), 40)
        ORDERS.change(roles=None, databases=[{"name": "app", "extensions": [{"name": "nothing"}, {"name": "ip4r"}]}])
        stalls_with("extension nothing in app")
        expect(has("pg_extension", "extname", "ip4r"), "the refusal has kept the image's extension out")
        same(as_reports("SELECT n FROM sums", second), [7], "the rows of a database that is not listed")
        ORDERS.change(roles=[REPORTS | {"ensure": "absent", "passwordSecret": None}], databases=None)
        stalls_with("owner of database reports")
        ORDERS.change(databases=[{"name": "reports", "ensure": "absent"}])
        ORDERS.settle()
        expect(not has("pg_roles", "rolname", "reports"), "the role is not dropped")
        ORDERS.change(roles=None, databases=None)
    return writers.figures()


@scenario()
def login_fails() -> None:
    """`Ready` ends when the application's role cannot write, although the agents' test commits return."""
    psql = f"kubectl exec {ORDERS.primary()}-0 -- psql -c"
    for fault, repair, words in [
        ("NOLOGIN", "LOGIN", "not permitted to log in"),
        ("SET default_transaction_read_only = on", "RESET ALL", "read-only"),
    ]:
        shell(f"{psql} 'ALTER ROLE app {fault}'")
        try:
            said = wait("Ready to end", lambda: ORDERS.reports(Ready=False), 45)["Ready"]["message"]
        finally:
            shell(f"{psql} 'ALTER ROLE app {repair}'")
        expect(words in said, said)
        ORDERS.settle(20)
