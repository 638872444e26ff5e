"""Runs one member as a process: sets the process up, handles its signals, and restarts the member for a repair.

The exit code is 0 after SIGTERM or SIGINT, and 1 after a fatal error. The first signal transfers leadership, lets calls
in flight finish and makes the state durable. A second signal exits immediately. SIGHUP reloads the certificates.
"""

import asyncio
import faulthandler
import os
import signal
import sys
from collections.abc import Callable
from functools import cache

import structlog

from kvstore.audit_log.record import audit_stream
from kvstore.common import descriptors, hangups
from kvstore.common.event_loop import allow_open_connections, loop_factory
from kvstore.common.failpoints import FailpointError, arm_all
from kvstore.member import exits, logs, memory, mounts, preflight, umask
from kvstore.member.diagnostics import open_admin
from kvstore.member.exits import FAILED, OnFatal, explain
from kvstore.member.opening import open_server
from kvstore.member.self_signed import make_certificates
from kvstore.member.serving import ServingMember
from kvstore.member.tls import reload_certificates
from kvstore.operations.loop_lag import LoopLag
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import BootstrapError

log = structlog.get_logger("kvstore")


def run(config: ServerConfig) -> int:
    """Serve until the process is told to stop. Returns the exit code."""
    _set_up_process(config)
    for note in (*config.notes, *mounts.temporary_folder_warnings(config)):
        log.warning(note)

    try:
        arm_all(config.failpoints)
    except FailpointError as error:
        log.error(f"--failpoints: {error}")
        return FAILED
    if config.failpoints:
        log.warning("failpoints are armed; this member will fail on purpose", failpoints=config.failpoints)

    problem = preflight.auth_problem(config)
    if problem:
        log.error(problem)
        return FAILED

    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            try:
                runner.run(_serve_until_signal(config))
            finally:
                allow_open_connections()
            return 0
    except BootstrapError as error:
        log.error(explain(error))
    except OSError as error:
        log.error(error.strerror or str(error))
    except Exception:  # logged here, because no caller would log it
        log.exception("member is exiting because of an internal error")
    return FAILED


def _set_up_process(config: ServerConfig) -> None:
    if sys.stderr is not None:
        faulthandler.enable()  # without this, a crash in native code would leave nothing in the log
    memory.limit_arenas()
    memory.keep_freed_memory()
    umask.make_private()
    descriptors.raise_limit()
    descriptors.set_store_files(config.store_open_files)
    logs.set_up(config.log_level, config.log_format)


async def _serve_until_signal(config: ServerConfig) -> None:
    stopping = _install_signal_handlers(config)
    await serve(config, stopping, ready=memory.tune_for_serving, die=exits.die)


async def serve(config: ServerConfig, stopping: asyncio.Event, ready: Callable[[], None], die: OnFatal) -> None:
    """Run a member until `stopping` is set.

    `ready` is called when the member first serves clients. `die` is called after a fatal error, and must prevent any
    further response.
    """
    async with audit_stream(config):
        if config.force_new_cluster:
            from kvstore.operations.recovery.force import force_new_cluster

            await force_new_cluster(config)

        ready_once = cache(ready)  # only the first call reaches `ready`, whether before or after a repair
        needs_repair = await _open_serve_and_close(config, stopping, ready_once, die)
        while needs_repair:
            # Opening the member again replaces its corrupt state.
            needs_repair = await _open_serve_and_close(config, stopping, ready_once, die)


async def _open_serve_and_close(
    config: ServerConfig, stopping: asyncio.Event, ready: Callable[[], None], die: OnFatal
) -> bool:
    """Run the member once. Return whether it stopped because its state needs repair."""
    lag_monitor = LoopLag() if config.admin_socket is not None else None  # measures the delays of the event loop
    rpc_implementation = preflight.choose_rpc_implementation(config)
    certificates = None
    if config.cluster_key is not None:
        from kvstore.member.own_certificates import OwnCertificates  # imported late, since it loads cryptography

        certificates = OwnCertificates(config, config.cluster_key)
        config = certificates.config
    await preflight.check_ports(config, rpc_implementation)
    make_certificates(config)

    opened = await open_server(config, rpc_implementation, stopping, die)
    if opened is None:  # `stopping` was set first
        return False
    member = ServingMember(config, opened, rpc_implementation, die)
    admin = await open_admin(config, opened.server, lag_monitor)

    renewal = asyncio.create_task(certificates.renew(opened.server.replica.agreed_time)) if certificates else None
    await member.serve(stopping, ready)
    if renewal is not None:
        renewal.cancel()

    log.info("stopping")
    await member.close()
    if admin is not None:
        await admin.close()
    if lag_monitor is not None:
        lag_monitor.close()
    log.info("stopped")
    return member.is_corrupt and not stopping.is_set()


def _install_signal_handlers(config: ServerConfig) -> asyncio.Event:
    """Install the signal handlers, and return an event that the first SIGTERM or SIGINT sets.

    A second signal makes the process exit immediately.
    """
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _on_stop_signal, stopping)
    loop.add_signal_handler(signal.SIGHUP, reload_certificates, config)
    hangups.release()  # SIGHUP was blocked until it had a handler
    return stopping


def _on_stop_signal(stopping: asyncio.Event) -> None:
    if stopping.is_set():
        logs.flush()
        os._exit(FAILED)
    stopping.set()
