"""How other machines reach a hub: the addresses in its invitations, and its tunnel."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress

from ..common.errors import SettingError
from ..common.files import write_text
from ..common.net.sockets import Address
from ..common.run.folder import RunFolder
from .config import UpConfig, parse_advertise
from .hub import local_host, public_address
from .ports import LOOPBACK, port_of
from .tunnel import Tunnel

_TUNNEL_PORTS = range(5650, 5660)
"""Ports to try at the tunnel's remote end. They avoid the broker's defaults, so that machine can host runs too."""
_GATEWAY_PORTS = "set `GatewayPorts clientspecified` in its /etc/ssh/sshd_config, reload sshd, and start the run again"


class RemoteAccess:
    """Makes a hub's broker reachable from other machines, and records its addresses for `diloco invite`.

    Attributes:
        description: Labels and texts that tell the user who can join.
    """

    def __init__(self, folder: RunFolder, config: UpConfig) -> None:
        self.description: list[tuple[str, str]] = []
        self._folder = folder
        self._config = config
        self._tunnel: Tunnel | None = None

    def open(self) -> None:
        """Open the tunnel, if any, and record the addresses at which other machines join. Raises SettingError."""
        config = self._config
        former = self._folder.advertised()
        if config.host is None:
            return
        addresses = self._open_tunnel(former) if config.via else []
        is_only_tunneled = bool(config.via) and config.host == LOOPBACK
        if config.advertise and not config.via:
            host, port = parse_advertise(config.advertise)
            addresses.append(str(Address(host, port or config.broker_port)))
            self.description.append(("address", f"{addresses[0]} must lead to TCP port {config.broker_port} here"))
        elif not is_only_tunneled:
            addresses += self._own_addresses(config.host)
        if former and set(former).isdisjoint(addresses):
            self.description.append(("note", "the address has changed, so other machines need the new invitation"))
        write_text(self._folder.advertised_file, "".join(f"{address}\n" for address in dict.fromkeys(addresses)))

    def check(self) -> list[str]:
        """Return the tunnel's status messages since the last call, for display."""
        return self._tunnel.check() if self._tunnel else []

    def close(self) -> None:
        if self._tunnel is not None:
            self._tunnel.close()

    def _open_tunnel(self, former: list[str]) -> list[str]:
        config = self._config
        host, port = parse_advertise(config.advertise) if config.advertise else ("", 0)
        former_ports = filter(None, map(port_of, former))  # keeps earlier invitations valid
        tunnel = self._tunnel = Tunnel(config.via, Address(local_host(config.host), config.broker_port))
        try:
            tunnel.open([port] if port else [*former_ports, *_TUNNEL_PORTS])
        except SettingError as error:
            if config.resume is None:
                raise
            raise SettingError(f"{error}. To resume without the tunnel, add --via ''") from error
        own = str(Address(LOOPBACK, tunnel.port))
        relayed = str(Address(host or tunnel.host, tunnel.port))
        if tunnel.is_public is False:
            if config.advertise:
                raise SettingError(f"{config.via} cannot relay for other machines; {_GATEWAY_PORTS}")
            reason = "its sshd has GatewayPorts off; see `diloco docs networking`"
            self.description += [
                ("tunnel", f"open to {config.via}; run the join command on that machine"),
                ("", f"(only that machine can join, because {reason})"),
            ]
            return [own]
        condition = "its firewall allows that port" + ("" if tunnel.is_public else " and its sshd has GatewayPorts")
        self.description.append(("tunnel", f"open to {config.via}; others can join at {relayed} if {condition}"))
        return [own, relayed]

    def _own_addresses(self, host: str) -> list[str]:
        port = self._config.broker_port
        is_wildcard = local_host(host) != host
        ip = _outgoing_ip() if is_wildcard else ""  # outside a cluster, host names rarely resolve
        addresses = [*([str(Address(ip, port))] if ip else []), public_address(host, port)]
        text = f"{' or '.join(addresses)}; open TCP port {port} here"
        if ip and not ipaddress.ip_address(ip).is_global:
            text += ". For machines outside this network or container, add --via USER@HOST or --advertise HOST:PORT"
        self.description.append(("address", text))
        return addresses


def _outgoing_ip() -> str:
    """Return this machine's IPv4 address on its default route, or "" if it has none."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))  # only selects a route; nothing is sent
        return str(probe.getsockname()[0])
    return ""
