"""Where a test's server listens, and the arguments that start it there."""

import socket
from dataclasses import dataclass
from pathlib import Path

LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class Ports:
    """The port for clients is followed by those for peers and for HTTP. HTTP is on loopback."""

    client: int
    host: str = LOOPBACK

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.client}"

    @property
    def http(self) -> str:
        return f"{LOOPBACK}:{self.client + 2}"

    def serve(self, data_dir: Path | str) -> str:
        """The arguments of `dos-cluster` that start the server."""
        return (
            f"serve --data-dir {data_dir} --listen {self.endpoint} --peer-listen {self.host}:{self.client + 1}"
            f" --http-listen {self.http} --legacy-listen off"
        ) + ("" if self.host == LOOPBACK else " --insecure")

    def are_open(self) -> bool:
        """Tries the HTTP port, which a server opens last."""
        with socket.socket() as probe:
            return probe.connect_ex((LOOPBACK, self.client + 2)) == 0
