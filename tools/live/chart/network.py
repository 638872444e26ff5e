"""Stands in for the pod network, the cluster's DNS and kube-proxy, inside the test's own network namespace."""

import itertools
import random
import socket
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

GATEWAY = "10.244.0.1"
API_PORT = 6443


def ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


def background(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Network:
    def __init__(self) -> None:
        self._numbers = itertools.count(2)
        self._names: dict[str, str] = {}
        self._backends: dict[tuple[str, int], list[tuple[str, int]]] = {}
        self._proxied: set[tuple[str, int]] = set()
        ip("link set lo up", "link add name pods address 02:00:00:00:00:01 type bridge")
        ip(f"address add {GATEWAY}/24 dev pods", "link set pods up")
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((GATEWAY, 53))
        background(self._resolve, server)

    def attach(self) -> tuple[str, str]:
        """Create a pod's network namespace. Returns its name and its address, which is never used again."""
        number = next(self._numbers)
        name = f"pod{number}"
        address = f"10.244.0.{number}"
        ip(f"netns add {name}", f"link add name {name} master pods up type veth peer name eth0 netns {name}")
        inside = ("link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up")
        ip(*(f"-n {name} {command}" for command in (*inside, f"route add default via {GATEWAY}")))
        return name, address

    def detach(self, name: str) -> None:
        ip(f"netns delete {name}")

    def update(self, services: list[Any], slices: list[Any]) -> None:
        """Update DNS and the proxy from the Services and their EndpointSlices."""
        names = {}
        backends = {}
        for service in services:
            name = service["metadata"]["name"]
            address = service["spec"]["clusterIP"]
            domain = f"{name}.{service['metadata']['namespace']}.svc."
            ready = [
                (endpoint, {port["name"]: port["port"] for port in one["ports"]})
                for one in slices
                if one["metadata"]["labels"]["kubernetes.io/service-name"] == name
                for endpoint in one.get("endpoints") or ()
                if endpoint["conditions"]["ready"]
            ]
            if address == "None":
                names |= {f"{one['hostname']}.{domain}": one["addresses"][0] for one, _ in ready}
                continue
            names[domain] = address
            for port in service["spec"]["ports"]:
                backends[address, port["port"]] = [(one["addresses"][0], ports[port["name"]]) for one, ports in ready]
        backends[names["kubernetes.default.svc."], 443] = [("127.0.0.1", API_PORT)]
        for front in backends.keys() - self._proxied:
            ip(f"address replace {front[0]}/32 dev pods")
            background(self._accept, socket.create_server(front))
            self._proxied.add(front)
        self._names = names
        self._backends = backends

    def _resolve(self, server: socket.socket) -> None:
        while True:
            data, client = server.recvfrom(4096)
            response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
            [question] = response.question
            address = self._names.get(question.name.to_text().lower())
            if address is None:
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text(question.name, 5, "IN", "A", address))
            with suppress(OSError):  # the pod is gone
                server.sendto(response.to_wire(), client)

    def _accept(self, server: socket.socket) -> None:
        while True:
            background(self._forward, server.accept()[0])

    def _forward(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if backends := self._backends.get(client.getsockname()):
                with socket.create_connection(random.choice(backends)) as backend:
                    background(_copy, backend, client)
                    _copy(client, backend)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
