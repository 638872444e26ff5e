"""A DNS server on loopback that serves only SRV records, so that no test has to query a real DNS server."""

import socket
import threading
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Self


class NameServer:
    """`records` maps a name, such as "_etcd-client._tcp.example.test", to its targets as (host, port)."""

    def __init__(self, records: Mapping[str, list[tuple[str, int]]]) -> None:
        self.records = dict(records)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._socket.sendto(b"", self._socket.getsockname())
        self._thread.join()
        self._socket.close()

    def _serve(self) -> None:
        while True:
            data, sender = self._socket.recvfrom(4096)
            if not data:
                return
            self._socket.sendto(self._answer(data), sender)

    def _answer(self, data: bytes) -> bytes:
        import dns.flags
        import dns.message
        import dns.rcode
        import dns.rrset

        query: Any = dns.message.from_wire(data)
        name = query.question[0].name
        response = dns.message.make_response(query)
        response.flags |= dns.flags.RA
        targets = self.records.get(name.to_text(omit_final_dot=True))
        if targets is None:
            response.set_rcode(dns.rcode.NXDOMAIN)
        else:
            texts = [f"{order} 1 {port} {host}." for order, (host, port) in enumerate(targets)]
            response.answer.append(dns.rrset.from_text(name, 60, "IN", "SRV", *texts))
        return response.to_wire()
