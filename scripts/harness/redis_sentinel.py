"""A private Redis Sentinel service on loopback: a primary, replicas whose links can be stalled, and Sentinels."""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from contextlib import ExitStack
from types import TracebackType

import redis

from baftd.settings.addresses import join_address
from scripts.harness.daemon import wait_until
from scripts.harness.redis_server import RedisServer, free_port

__all__ = ["SERVICE", "SentinelService", "StallingProxy"]

SERVICE = "baftd"
_TIMEOUT = 60.0


class StallingProxy:
    """Forwards TCP connections on loopback. While `stalled`, it keeps them open and discards the server's data."""

    def __init__(self, target_port: int) -> None:
        self.stalled = False
        self._target_port = target_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stalling proxy", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        peers: dict[socket.socket, socket.socket] = {}
        servers: set[socket.socket] = set()
        with ExitStack() as sockets:
            while not self._closed.is_set():
                for ready in select.select([self._listener, *peers], [], [], 0.05)[0]:
                    if ready is self._listener:
                        client = sockets.enter_context(ready.accept()[0])
                        try:
                            server = sockets.enter_context(socket.create_connection(("127.0.0.1", self._target_port)))
                        except OSError:
                            client.close()
                            continue
                        peers |= {client: server, server: client}
                        servers.add(server)
                    elif ready in peers and not self._forward(ready, peers[ready], ready in servers):
                        other = peers.pop(ready)
                        del peers[other]
                        ready.close()
                        other.close()

    def _forward(self, source: socket.socket, target: socket.socket, from_server: bool) -> bool:
        """Forward the available data. Return False if the connection has ended."""
        try:
            data = source.recv(1 << 16)
            if not (self.stalled and from_server):
                target.sendall(data)
        except OSError:
            return False
        return bool(data)

    def close(self) -> None:
        """Close the port and all connections."""
        self._closed.set()
        self._thread.join(_TIMEOUT)
        self._listener.close()


class SentinelService:
    """Data servers and the Sentinels that monitor them. Use it in a `with` statement."""

    def __init__(
        self,
        *,
        sentinels: int = 3,
        replicas: int = 1,
        down_after: float = 30.0,
        proxy: bool = False,
    ) -> None:
        """Configure the service.

        Args:
            sentinels: Number of Sentinels. Their quorum is a majority.
            replicas: Number of replicas.
            down_after: Seconds of silence after which the Sentinels fail over.
            proxy: Replicate through `self.proxy`. The Sentinels bypass it after three minutes.
        """
        self._stack = ExitStack()
        options = {"repl-diskless-sync-delay": "0"}
        self.servers = [RedisServer(tcp=True, append_only=False, options=options)]
        first = self.servers[0].port
        self.proxy = self._stack.enter_context(contextlib.closing(StallingProxy(first))) if proxy else None
        options["replicaof"] = f"127.0.0.1 {self.proxy.port if self.proxy else first}"
        self.servers += [RedisServer(tcp=True, append_only=False, options=options) for _ in range(replicas)]
        ports: set[int] = set()
        while len(ports) < sentinels:
            ports |= {free_port()} - {server.port for server in self.servers}
        monitor = {
            "sentinel monitor": f"{SERVICE} 127.0.0.1 {first} {sentinels // 2 + 1}",
            "sentinel down-after-milliseconds": f"{SERVICE} {round(1000 * down_after)}",
            # A failed election is repeated after twice this time. A replica that replicates from an unknown address
            # for this long is reconfigured.
            "sentinel failover-timeout": f"{SERVICE} {180_000 if proxy else 3000}",
        }
        self.sentinels = [RedisServer(tcp=True, port=port, sentinel=True, options=monitor) for port in sorted(ports)]
        for server in (*self.servers, *self.sentinels):
            self._stack.callback(server.close)

    @property
    def url(self) -> str:
        """Return the value for the `redis` setting."""
        hosts = ",".join(join_address(sentinel.address, sentinel.port) for sentinel in self.sentinels)
        return f"redis+sentinel://{hosts}/{SERVICE}"

    def primary(self) -> RedisServer:
        """Return the server that the first running Sentinel names."""
        with next(sentinel for sentinel in self.sentinels if sentinel.running).client() as client:
            _, port = client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE)  # type: ignore[no-untyped-call]
        return next(server for server in self.servers if server.port == int(port))

    def fail_over(self) -> RedisServer:
        """Run `SENTINEL FAILOVER` as an operator would, and return the new primary."""
        old = self.primary()

        def accepted() -> bool:
            with next(sentinel for sentinel in self.sentinels if sentinel.running).client() as client:
                try:
                    client.execute_command("SENTINEL", "FAILOVER", SERVICE)  # type: ignore[no-untyped-call]
                except redis.ResponseError as error:
                    if not str(error).startswith(("NOGOODSLAVE", "INPROG")):
                        raise
                    return False
            return True

        wait_until(accepted, "a Sentinel starts the failover", timeout=_TIMEOUT)
        return self.wait_for_failover(old)

    def wait_for_failover(self, old: RedisServer) -> RedisServer:
        """Wait until `old` is no longer the primary, and return the new one."""
        wait_until(lambda: self.primary() is not old, "a failover", timeout=_TIMEOUT)
        return self.primary()

    def wait_for_replication(self) -> None:
        """Wait until all replicas have everything that was written to the primary."""

        def acknowledged() -> bool:
            with self.primary().client() as client:
                client.set("replication-marker", 1)
                return bool(client.wait(len(self.servers) - 1, 200) == len(self.servers) - 1)

        wait_until(acknowledged, "the replicas catch up", timeout=_TIMEOUT)

    def _is_discovered(self) -> bool:
        for sentinel in self.sentinels:
            with sentinel.client() as client:
                status = client.info("sentinel")["master0"]
                if (status["slaves"], status["sentinels"]) != (len(self.servers) - 1, len(self.sentinels)):
                    return False
        return True

    def __enter__(self) -> SentinelService:
        try:
            for server in self.servers:
                server.start()
            with self.servers[0].client() as client:  # Sentinels look for new replicas only every 10 s.
                wait_until(
                    lambda: client.info("replication")["connected_slaves"] == len(self.servers) - 1,
                    "the replicas connect",
                    timeout=_TIMEOUT,
                )
            for sentinel in self.sentinels:
                sentinel.start()
            self.wait_for_replication()
            wait_until(self._is_discovered, "the Sentinels find each other and the replicas", timeout=_TIMEOUT)
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            for sentinel in self.sentinels:
                print(f"--- Sentinel {sentinel.port}\n{sentinel.log.read_text(errors='replace')[-3000:]}")
        self._stack.close()
