"""An S3 server on the machine `client`, with a certificate from a private authority."""

import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import kube

ADDRESS = ("10.77.9.2", 9000)
ENDPOINT = f"{ADDRESS[0]}:{ADDRESS[1]}"
KEY_ID, KEY = "tester", "only-a-test"
# pgBackRest compares the endpoint with the certificate's names, and not with its addresses.
PREPARE = f"""mkdir -p data/backups data/drills certs
    new='openssl req -x509 -newkey rsa:2048 -nodes -days 2'
    $new -subj /CN=authority -keyout ca.key -out '{kube.HOME}/s3-ca.crt'
    $new -subj /CN={ADDRESS[0]} -CA '{kube.HOME}/s3-ca.crt' -CAkey ca.key -keyout certs/private.key \\
      -addext subjectAltName=DNS:{ADDRESS[0]},IP:{ADDRESS[0]} -out certs/public.crt"""


@dataclass
class Store:
    server: subprocess.Popen[bytes]
    home: str

    @property
    def variables(self) -> str:
        """Sets the variables that the manual's commands use."""
        return f"export S3_ENDPOINT={ENDPOINT} S3_KEY_ID={KEY_ID} S3_KEY={KEY}"

    def run_client(self, *words: str, login: str = f"{KEY_ID}:{KEY}") -> subprocess.CompletedProcess[str]:
        """Runs MinIO's client, which knows this server as `s3`."""
        env = {"HOME": self.home, "PATH": os.environ["PATH"], "MC_HOST_s3": f"https://{login}@{ENDPOINT}"}
        env["SSL_CERT_FILE"] = str(kube.HOME / "s3-ca.crt")
        program = Path(os.environ["REGENT_MINIO"]).with_name("mc")
        return subprocess.run([program, *words], cwd=self.home, env=env, capture_output=True, text=True, timeout=60)

    def add_user(self, key_id: str, key: str, policy: str) -> None:
        Path(self.home, "policy.json").write_text(policy)
        for words in (
            f"user add s3 {key_id} {key}",
            f"policy create s3 {key_id} policy.json",
            f"policy attach s3 {key_id} --user {key_id}",
        ):
            done = self.run_client("admin", *words.split())
            kube.expect(done.returncode == 0, f"{words}: {done.stdout}{done.stderr}")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """The server accepts connections, but answers no request."""
        self.server.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.server.send_signal(signal.SIGCONT)


@contextmanager
def bucket() -> Iterator[Store]:
    """Runs the server. The client's home has the file `s3-ca.crt`."""
    with tempfile.TemporaryDirectory() as home:
        subprocess.run(["sh", "-ec", PREPARE], cwd=home, check=True, capture_output=True)
        settings = {"ROOT_USER": KEY_ID, "ROOT_PASSWORD": KEY, "UPDATE": "off", "BROWSER": "off"}
        env = {f"MINIO_{key}": value for key, value in settings.items()} | {"HOME": home, "PATH": os.environ["PATH"]}
        words = [os.environ["REGENT_MINIO"], "server", "--address", ENDPOINT, "--certs-dir", "certs", "data"]
        with subprocess.Popen(words, cwd=home, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                kube.wait("the S3 server", lambda: socket.create_connection(ADDRESS, 2).fileno(), 60)
                yield Store(server, home)
            finally:
                server.kill()
