"""The baseline for a switchover: three PostgreSQL servers, and a script that stops one and promotes another.

The script has no coordinators and no protection against its own failure. It avoids the delays that a careful DBA
would avoid, so its pause is close to the minimum that PostgreSQL allows.
"""

import os
import secrets
import select
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from signal import SIGINT, SIGQUIT
from typing import Any

import psycopg
from clients import scram_verifier
from cluster import AS_IN_A_LAB, HOST, OWNER, PATIENCE_S, Cluster, Failed, free_ports, tls_settings, wait_for
from processes import tree
from psutil import Process

# The `--wait` of pg_ctl and of pg_promote polls every 100 ms, which would be a large part of the pause.
POLL_S = 0.002
ACCESS_RULES = "host all all all scram-sha-256\nhostssl replication all all scram-sha-256\n"


class BareScript(Cluster):
    has_manager = False

    def __init__(self, name: str, directory: Path, bin_dir: Path) -> None:
        super().__init__(name, directory, bin_dir)
        self.password = secrets.token_hex(12)
        self.ports = free_ports(3)
        self.servers: dict[int, subprocess.Popen[bytes]] = {}

    def data_dir(self, port: int) -> Path:
        return self.directory / f"pg{port}"

    def spawn(self, log_name: str, program: str, *words: object) -> subprocess.Popen[bytes]:
        with (self.directory / f"{log_name}.log").open("a") as log:
            return subprocess.Popen(
                [self.bin_dir / program, *map(str, words)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={"PGPASSWORD": self.password},
                user=OWNER,
                group=OWNER,
                start_new_session=True,
            )

    def run_program(self, program: str, *words: object) -> None:
        if self.spawn(program, program, *words).wait():
            raise Failed(f"{program} failed: {(self.directory / f'{program}.log').read_text()[-2000:]}")

    def start(self, port: int) -> None:
        self.servers[port] = self.spawn(f"pg{port}", "postgres", "-D", self.data_dir(port), "-p", port)

    def start_standby(self, port: int, upstream: int) -> None:
        (self.data_dir(port) / "standby.signal").touch()
        with (self.data_dir(port) / "postgresql.auto.conf").open("a") as file:
            file.write(f"primary_conninfo = '{conninfo(port, upstream)}'\n")
        self.start(port)

    def superuser(self, port: int) -> psycopg.Connection[tuple[Any, ...]]:
        return psycopg.connect(host=HOST, port=port, user="postgres", password=self.password, autocommit=True)

    def up(self, settings: dict[str, str]) -> None:
        self.directory.mkdir(mode=0o700)
        settings = AS_IN_A_LAB | settings | tls_settings(self.directory)
        settings |= {"listen_addresses": HOST, "unix_socket_directories": "", "synchronous_standby_names": "ANY 1 (*)"}
        password_file = self.directory / "password"
        password_file.write_text(self.password)
        self.give_files_to_owner()
        primary, *standbys = self.ports
        data = self.data_dir(primary)
        options = "--data-checksums", "--locale=C.UTF-8", "--wal-segsize=4", "--auth=scram-sha-256"
        self.run_program("initdb", *options, "--username=postgres", f"--pwfile={password_file}", data)
        (data / "pg_hba.conf").write_text(ACCESS_RULES)
        with (data / "postgresql.conf").open("a") as file:
            file.writelines(f"{key} = '{value}'\n" for key, value in settings.items())
        self.start(primary)
        wait_for("the primary", lambda: self.runs_primary(primary))
        for port in standbys:
            source = conninfo(port, primary)
            self.run_program("pg_basebackup", "--checkpoint=fast", "-d", source, "-D", self.data_dir(port))
            self.start_standby(port, primary)
        self.heal()
        with self.superuser(primary) as session:
            # Regent's replication role also has one iteration, which shortens the standby's login during the pause.
            session.execute(f"ALTER ROLE postgres PASSWORD '{scram_verifier(self.password, 1)}'")
            session.execute(f"CREATE USER app PASSWORD '{self.password}'")
            session.execute("CREATE DATABASE app OWNER app")

    def down(self) -> None:
        for server in self.servers.values():
            server.send_signal(SIGQUIT)
            with suppress(subprocess.TimeoutExpired):
                server.wait(10)
        shutil.rmtree(self.directory, ignore_errors=True)

    def coordinators(self) -> list[Process]:
        return []

    def manager(self, port: int) -> Process:
        raise Failed("the bare script has no manager")

    def host(self, port: int) -> list[Process]:
        return tree(Process(self.servers[port].pid))

    def switch_over(self, port: int) -> None:
        candidate, other = (standby for standby in self.ports if standby != port)
        # The logins and the checkpoint come first, while the clients can still write.
        with self.superuser(candidate) as promoted, self.superuser(other) as follower:
            with self.superuser(port) as old:
                old.execute("CHECKPOINT")
            # A fast shutdown sends all WAL to both standbys, so either can be promoted.
            self.shut_down(port)
            promoted.execute("SELECT pg_promote(wait => false)")
            follower.execute(f"ALTER SYSTEM SET primary_conninfo = '{conninfo(other, candidate)}'")
            # The standby logs in while the promotion runs, and then follows the new timeline.
            follower.execute("SELECT pg_reload_conf()")
            wait_for("the promotion", lambda: is_primary(promoted), POLL_S)
            # The old primary starts only after a synchronous commit, so that it takes no CPU time from the promotion.
            promoted.execute("COMMENT ON DATABASE postgres IS 'promoted'")
        self.start_standby(port, candidate)

    def shut_down(self, port: int) -> None:
        server = self.servers[port]
        with os.fdopen(os.pidfd_open(server.pid)) as exited:
            server.send_signal(SIGINT)
            select.select([exited], [], [], PATIENCE_S)
        if server.poll() != 0:
            raise Failed("the primary did not shut down cleanly")

    def runs_primary(self, port: int) -> bool:
        with self.superuser(port) as session:
            return is_primary(session)

    def heal(self) -> None:
        wait_for("two standbys in the quorum", self.is_redundant, 0.5)

    def is_redundant(self) -> bool:
        with self.superuser(next(filter(self.runs_primary, self.ports))) as session:
            standbys = session.execute("SELECT state, sync_state FROM pg_stat_replication").fetchall()
        return standbys == [("streaming", "quorum")] * 2


def is_primary(session: psycopg.Connection[tuple[Any, ...]]) -> bool:
    return session.execute("SELECT pg_is_in_recovery()").fetchone() == (False,)


def conninfo(standby: int, upstream: int) -> str:
    return f"host={HOST} port={upstream} user=postgres application_name=pg{standby} sslmode=require gssencmode=disable"
