"""Codecs that a user registers."""

import dataclasses

import pytest

from lakeshore.errors import PackError, UnpackError, WireError
from lakeshore.wire import Codec, CodecError, pack, register, registry, unpack


@dataclasses.dataclass
class Point:
    x: int
    y: int


class Node:
    def __init__(self, *children):
        self.children = children


POINT = Codec(64, "point", Point, lambda p: pack([p.x, p.y]), lambda body: Point(*unpack(body)))
NODE = Codec(65, "node", Node, lambda n: pack(n.children), lambda body: Node(*unpack(body)))


@pytest.fixture(autouse=True)
def clean(monkeypatch):
    monkeypatch.setattr(registry, "_user", {})


def test_a_registered_type_works_in_containers():
    register(POINT)
    value = {"a": [(Point(1, 2), {"b": Point(3, 4)})], 1: Point(0, 2**70)}
    assert unpack(pack(value)) == value


def test_a_codec_can_match_by_a_predicate():
    register(
        Codec(127, "any", lambda v: hasattr(v, "x"), lambda p: pack([p.x, p.y]), lambda b: Point(*unpack(b)))
    )
    assert unpack(pack((Point(1, 2),))) == (Point(1, 2),)


def test_a_codec_does_not_match_subclasses():
    register(POINT)
    with pytest.raises(PackError, match="Sub"):
        pack(type("Sub", (Point,), {})(1, 2))


def test_without_its_codec_a_value_is_an_exttype():
    register(POINT)
    data = pack([Point(1, 2)])
    registry._user = {}
    assert unpack(data)[0].code == 64


@pytest.mark.parametrize("code", [-1, 0, 1, 5, 29, 30, 63, 128, True, "64", None])
def test_reserved_codes_are_refused(code):
    with pytest.raises(CodecError, match=f"64 to 127.*{code!r}"):
        register(dataclasses.replace(POINT, code=code))
    assert issubclass(CodecError, WireError)


def test_a_used_code_is_refused_except_for_the_same_name():
    register(POINT)
    with pytest.raises(CodecError, match="'point'"):
        register(dataclasses.replace(POINT, name="other"))
    register(dataclasses.replace(POINT, decode=lambda body: "again"))
    assert unpack(pack(Point(1, 2))) == "again"


def test_the_parts_of_a_codec_must_be_callable():
    with pytest.raises(CodecError, match="callable"):
        register(dataclasses.replace(POINT, decode=None))


@pytest.mark.parametrize("part", ["match", "encode"])
def test_failures_while_packing_are_named_with_the_path(part):
    register(dataclasses.replace(POINT, **{part: lambda v: 1 / 0}))
    with pytest.raises(PackError, match=r"\[\"k\"\].*Point.*ZeroDivisionError"):
        pack({"k": Point(1, 2)})


def test_encode_must_return_bytes():
    register(dataclasses.replace(POINT, encode=lambda p: [p.x]))
    with pytest.raises(PackError, match="'point'.*bytes.*list"):
        pack(Point(1, 2))


def test_failures_while_unpacking_are_unpack_errors():
    register(POINT)
    data = pack(Point(1, 2))
    register(dataclasses.replace(POINT, decode=lambda body: 1 / 0))
    with pytest.raises(UnpackError, match="'point'.*ZeroDivisionError"):
        unpack(data)


def test_a_recursive_type_is_packed_up_to_the_depth_limit():
    register(NODE)
    tree = Node()
    for _ in range(60):
        tree = Node(tree)
    got, depth = unpack(pack(tree)), 0
    while got.children:
        got, depth = got.children[0], depth + 1
    assert depth == 60
    for _ in range(3000):
        tree = Node(tree)
    with pytest.raises(PackError):
        pack(tree)


def test_a_codec_cannot_replace_a_built_in_one():
    register(Codec(70, "ints", lambda v: True, lambda v: b"", lambda b: "wrong"))
    assert unpack(pack([1, (2,), 2**70])) == [1, (2,), 2**70]


def test_each_code_of_a_library_has_one_integration():
    declared = [code for library in registry.CODECS.declared() for code in library.decoders]
    assert sorted(declared) == sorted(registry._LIBRARY_CODES)
