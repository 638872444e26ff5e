"""Tests the server's HTTP/2 implementation without sockets, against libnghttp2's client and the hpack package."""

import random
import struct
import tracemalloc

import hpack
import ngh2
import pytest

from kvstore.client.calls.idempotency import KeySource
from kvstore.rpc import ServerOptions
from kvstore.rpc.http2 import hpack as compression
from kvstore.rpc.http2.connection import Connection
from kvstore.rpc.http2.flood_limit import BURST_FRAMES_MAX, FRAMES_PER_SECOND
from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.http2.headers import HeaderDecoder
from kvstore.rpc.http2.outbox import OK, RESPONSE
from tests.kvstore.rpc import raw
from tests.kvstore.rpc.raw import END_HEADERS, HEADERS, PREFACE, REQUEST, RST, SETTINGS, block, frame, headers, message
from tests.support.seed import tries_all

SIZES = [0, 1, 300, 16_379, 16_380, 70_000, 300_000]


class Server:
    def __init__(self, hello=True, **options):
        self.now = 0.0
        self.connection = Connection(ServerOptions(**options), lambda: self.now)
        self.outbox = self.connection.outbox
        self.heads = {}
        self.bodies = {}
        self.whole = []
        if hello:
            self.feed(frame(SETTINGS))

    def feed(self, data):
        self.connection.receive(data, self)

    def on_request(self, stream_id, head):
        self.heads[stream_id] = head
        self.bodies[stream_id] = b""

    def on_data(self, stream_id, data, is_last):
        self.bodies[stream_id] += data
        if is_last:
            self.whole.append(stream_id)

    def echo(self, rng):
        stream_id = self.whole.pop(rng.randrange(len(self.whole)))
        body = self.bodies[stream_id]
        if rng.randrange(2):
            self.outbox.send_unary_response(stream_id, body[5:])
            return
        self.outbox.send_headers(stream_id, [*RESPONSE, (b"long", b"x" * rng.choice([1, 127, 40_000]))])
        cut = rng.randrange(len(body))
        self.outbox.send_data(stream_id, body[:cut])
        self.outbox.send_data(stream_id, body[cut:])
        self.outbox.end_stream(stream_id, OK)


@pytest.mark.parametrize("seeds", [40, pytest.param(2000, marks=pytest.mark.long)])
def test_responses_arrive_intact_while_windows_change_and_calls_are_cancelled(seeds):
    for seed in range(seeds):
        rng = random.Random(seed)
        server = Server(hello=False, stream_window_bytes=65_535, connection_window_bytes=100_000)
        client = ngh2.Connection(ngh2.Role.CLIENT)
        client.initiate_connection({})
        up = client.data_to_send().removeprefix(PREFACE)
        down = b""
        asked = {}
        events = []
        steps = 0
        while steps < 100 or up or down or server.whole or server.outbox.has_more or client.want_write:
            steps += 1
            choice = rng.randrange(12 if steps < 100 else 7)
            cut = rng.choice([1, 11, 5000, 1 << 20])
            if choice < 3:
                up += client.data_to_send()
                server.feed(up[:cut])
                up = up[cut:]
            elif choice < 6:
                down += server.connection.take_output()
                client.receive_data(down[:cut])
                down = down[cut:]
                events += client.events()
            elif choice == 6 and server.whole:
                server.echo(rng)
            elif choice in (7, 8, 9):
                stream_id = client.send_request([*REQUEST, (b"grpc-timeout", b"%du" % rng.randrange(3))])
                asked[stream_id] = message(rng.randbytes(rng.choice(SIZES)))
                client.send_data(stream_id, asked[stream_id], end_stream=True)
            elif choice == 10:
                client.update_settings({4: rng.choice([0, 1000, 1 << 20]), 1: rng.choice([0, 100, 4096])})
            elif choice == 11 and (running := [one for one in asked if one in server.outbox.send_windows]):
                client.reset_stream(running[0])
                del asked[running[0]]
            if steps == 99:
                client.update_settings({4: 2 << 20})
        for stream_id, body in asked.items():
            own = [event for event in events if getattr(event, "stream_id", 0) == stream_id]
            assert b"".join(one.data for one in own if isinstance(one, ngh2.DataReceived)) == body, seed
            assert [one.headers for one in own if isinstance(one, ngh2.TrailersReceived)] == [OK], seed
        assert sorted(server.connection.streams.closed) == list(server.heads), seed
        assert (server.outbox.queued_bytes, server.outbox.send_windows) == (0, {}), seed


def test_small_response_does_not_wait_for_a_large_one():
    server = Server()
    server.feed(raw.call(1) + raw.call(3))
    server.outbox.send_unary_response(1, bytes(10 << 20))
    server.outbox.send_unary_response(3, b"small")
    assert b"small" in server.connection.take_output()


def test_header_decoding_agrees_with_hpack_even_for_corrupt_blocks():
    refused = 0
    for seed in range(0, 300, 1 if tries_all() else 2):
        rng = random.Random(seed)
        encoder, theirs, ours = hpack.Encoder(), hpack.Decoder(1 << 20), HeaderDecoder()
        pool = [*REQUEST, *[(b"n%d" % n, b"%x" % rng.getrandbits(rng.choice([4, 4, 700]))) for n in range(seed // 3)]]
        for left in reversed(range(30)):
            if not rng.randrange(20):
                encoder.header_table_size = rng.choice([0, 200, 4096])
            sent = [(*one, not rng.randrange(9)) for one in rng.choices(pool, k=rng.choice([1, 1, 9]))]
            coded = bytearray(encoder.encode(sent, huffman=not rng.randrange(3)))
            if not left:
                coded[rng.randrange(len(coded))] = rng.randrange(256)
            try:
                wanted = theirs.decode(bytes(coded), raw=True)
            except hpack.HPACKError:
                refused += 1
                with pytest.raises(Violation):
                    ours.read(bytes(coded))
                break
            assert list(ours.read(bytes(coded)).fields.headers) == wanted, seed
        assert hpack.Decoder().decode(compression.encode(pool), raw=True) == pool
    assert refused > 20


def test_indexed_header_is_decoded_afresh_after_the_dynamic_table_changes():
    heads, encoder = HeaderDecoder(), hpack.Encoder()
    for token in (b"alice", b"bob"):
        heads.read(encoder.encode([(b"token", token)]))
        assert heads.read(b"\xbe").fields.by_name == {b"token": token}


@pytest.mark.parametrize("huffman", [False, True])
@pytest.mark.parametrize("kind", [hpack.NeverIndexedHeaderTuple, hpack.HeaderTuple])
def test_idempotency_keys_do_not_defeat_the_header_cache(kind, huffman):
    heads, encoder = HeaderDecoder(), hpack.Encoder()
    keys = [b"first", b"second", b"@0123456789ab.third", b"x" * 128, b"", b"idempotency-key", b"last"]
    found = [heads.read(encoder.encode([*REQUEST, kind(b"idempotency-key", key)], huffman)) for key in keys]
    assert [head.key for head in found] == keys
    assert all(head.fields is found[0].fields for head in found)
    assert heads.read(encoder.encode(list(REQUEST), huffman)).key == b""
    if kind is hpack.NeverIndexedHeaderTuple:
        assert len(heads._by_block) == 2  # one entry for no key, and one for the empty key


def test_client_idempotency_keys_are_sent_without_huffman_coding():
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection({})
    for key in [KeySource().new_key().encode() for _ in range(50)]:
        client.send_request([*REQUEST, (b"idempotency-key", key)])
        assert key in client.data_to_send()


def test_header_cache_of_a_connection_uses_bounded_memory():
    heads = HeaderDecoder()
    tracemalloc.start()
    for number in range(3000):
        head = heads.read(block([*REQUEST, (b"grpc-timeout", b"%du" % number), (b"id", b"%d" % (number // 2))]))
        assert head.timeout == b"%du" % number
    kept = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert kept < 200_000


@pytest.mark.parametrize("authority", [b"http://127.0.0.1:2379", b"#initially=[127.0.0.1:2379]", b"unix:///x", b""])
def test_authority_values_sent_by_etcd_clients_are_accepted(authority):
    server = Server()
    server.feed(headers(1, [*REQUEST[:3], (b":authority", authority)]))
    assert list(server.heads) == [1]


@pytest.mark.parametrize("value", [b"a\r\nb: c", b"a\n", b"a\0", b" a", b"a\t"])
def test_header_value_with_line_breaks_nul_or_outer_whitespace_is_rejected(value):
    server = Server()
    server.feed(headers(1, [*REQUEST, (b"x", value)]))
    assert not server.heads


def inflated(times):
    first = frame(HEADERS, END_HEADERS, 1, hpack.Encoder().encode([(b"x", b"y" * 4000)]))
    return first + b"".join(frame(HEADERS, END_HEADERS, one, b"\xbe" * times) for one in range(3, 200, 2))


FLOODS = {
    "resets": lambda: headers(1) + frame(RST, 0, 1, bytes(4)) * 20_001,
    "resets that we are made to send": lambda: b"".join(raw.call(n) + raw.data(n, b"") for n in range(1, 40_004, 2)),
    "settings": lambda: frame(SETTINGS) * 20_001,
    "unknown frames": lambda: frame(0x16) * 20_001,
    "continuations": lambda: frame(HEADERS, 0, 1) + frame(raw.CONTINUATION, 0, 1) * 65,
    "many headers": lambda: frame(HEADERS, END_HEADERS, 1, b"\x82" * 1025),
    "a block that inflates to 4 MB": lambda: inflated(1000),
    "blocks that inflate to 60 KB": lambda: inflated(15),
    "the windows of many streams": lambda: (
        b"".join(map(headers, range(1, 4000, 2))) + frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 9) * 32) * 30
    ),
}


@pytest.mark.parametrize("name", FLOODS)
def test_flood_closes_the_connection(name):
    with pytest.raises(Violation) as raised:
        Server().feed(FLOODS[name]())
    assert raised.value.reason is Reason.ENHANCE_YOUR_CALM


def test_resets_at_a_sustainable_rate_do_not_close_the_connection():
    server = Server()
    for stream_id in range(1, 4 * int(BURST_FRAMES_MAX), 2):
        server.now += 1 / FRAMES_PER_SECOND
        server.feed(headers(stream_id) + frame(RST, 0, stream_id, bytes(4)))
    assert len(server.connection.streams.closed) == 2 * BURST_FRAMES_MAX


def test_connection_is_closed_if_its_error_responses_are_not_read():
    server = Server()

    def ask():
        for stream_id in range(1, 4000, 2):
            server.feed(raw.call(stream_id))
            server.outbox.end_stream(stream_id, [(b"x", b"y" * 10_000)])

    with pytest.raises(Violation, match="not reading"):
        ask()
