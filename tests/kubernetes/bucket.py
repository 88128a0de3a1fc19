"""An S3 server on the machine `client`, with a certificate from a private authority."""

import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import kube

ADDRESS = ("10.77.9.2", 9000)
KEY_ID, KEY = "tester", "only-a-test"
# pgBackRest compares the endpoint with the certificate's names, and not with its addresses.
PREPARE = f"""mkdir -p data/backups certs
    new='openssl req -x509 -newkey rsa:2048 -nodes -days 2'
    $new -subj /CN=authority -keyout ca.key -out '{kube.HOME}/s3-ca.crt'
    $new -subj /CN={ADDRESS[0]} -CA '{kube.HOME}/s3-ca.crt' -CAkey ca.key -keyout certs/private.key \\
      -addext subjectAltName=DNS:{ADDRESS[0]},IP:{ADDRESS[0]} -out certs/public.crt"""


@contextmanager
def bucket() -> Iterator[str]:
    """Gives the manual's variables. The client's home has the file `s3-ca.crt`."""
    endpoint = f"{ADDRESS[0]}:{ADDRESS[1]}"
    with tempfile.TemporaryDirectory() as home:
        subprocess.run(["sh", "-ec", PREPARE], cwd=home, check=True, capture_output=True)
        settings = {"ROOT_USER": KEY_ID, "ROOT_PASSWORD": KEY, "UPDATE": "off", "BROWSER": "off"}
        env = {f"MINIO_{key}": value for key, value in settings.items()} | {"HOME": home, "PATH": os.environ["PATH"]}
        words = [os.environ["REGENT_MINIO"], "server", "--address", endpoint, "--certs-dir", "certs", "data"]
        with subprocess.Popen(words, cwd=home, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                kube.wait("the S3 server", lambda: socket.create_connection(ADDRESS, 2).fileno(), 60)
                yield f"export S3_ENDPOINT={endpoint} S3_KEY_ID={KEY_ID} S3_KEY={KEY}"
            finally:
                server.kill()
