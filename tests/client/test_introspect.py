"""Reading a script's objects and code. Checkpoints depend on the order of the results."""

import functools
import itertools
import json
import sys
from collections import OrderedDict

import numpy as np
import pytest

from baft_client import introspect


@pytest.mark.parametrize(
    ("name", "file", "expected"),
    [
        ("__main__", "/env/site-packages/trainer/__main__.py", True),
        ("__mp_main__", "/env/site-packages/trainer/__main__.py", True),
        ("project.data", "/srv/project/data.py", True),
        ("generated", None, True),
        ("library.data", "/env/site-packages/library/data.py", False),
        ("library", "/usr/lib/python3/dist-packages/library.py", False),
        ("json.decoder", "/usr/lib/python3/json/decoder.py", False),
        ("baft_torch._data", "/srv/baftd/adapters/baft_torch/_data/__init__.py", False),
    ],
)
def test_user_code(name, file, expected):
    assert introspect.is_user_code({"__name__": name, "__file__": file}) is expected


@pytest.mark.parametrize(
    ("kind", "is_user", "is_library"),
    [
        (type("Local", (), {"__module__": __name__}), True, False),
        (type("Unloaded", (), {"__module__": "not_imported"}), True, False),
        (np.poly1d, False, True),
        (OrderedDict, False, False),
        (int, False, False),
        (type("Own", (), {"__module__": "baft_client.loop"}), False, False),
    ],
)
def test_the_owner_of_a_class(kind, is_user, is_library):
    assert introspect.is_user_class(kind) is is_user
    assert introspect.is_library_class(kind) is is_library


def test_only_the_globals_of_a_wrapper_show_its_package():
    wrapper = functools.wraps(json.decoder.py_scanstring)(lambda: None)
    assert introspect.package_of(wrapper) == "json"
    assert introspect.package_of_globals(wrapper.__globals__) == __name__.partition(".")[0]


def test_attributes_are_read_without_running_their_class():
    class Base:
        __slots__ = ("__hidden", "empty", "repeated")

    class Guarded(Base):
        __slots__ = ("__dict__", "repeated")

        def __getattribute__(self, name):
            pytest.fail(f"{name} was looked up")

        @property
        def computed(self):
            pytest.fail("a property ran")

    value = Guarded()
    value.plain = 1
    value.repeated = 2
    value._Base__hidden = 3
    introspect.static_dict(value)[0] = "not a name"

    assert list(introspect.static_attributes(value).items()) == [("repeated", 2), ("_Base__hidden", 3), ("plain", 1)]
    assert introspect.static_attribute(value, "plain") == 1
    assert introspect.static_attribute(value, "computed", "default") == "default"
    assert introspect.instance_dict(value) is introspect.static_dict(value)
    assert introspect.class_attribute(Guarded, "empty") is vars(Base)["empty"]
    assert introspect.has_type(value, Base)


def test_only_instance_dict_follows_a_proxy():
    target = {"rows": 1}

    class Proxy:
        __class__ = dict
        __dict__ = property(lambda self: target)

    assert introspect.instance_dict(Proxy()) is target
    assert introspect.static_dict(Proxy()) == {}
    assert isinstance(Proxy(), dict)
    assert not introspect.has_type(Proxy(), dict)


@pytest.mark.parametrize("value", [None, 1, object(), [1]])
def test_a_value_without_attributes(value):
    assert introspect.instance_dict(value) == {}
    assert introspect.static_attributes(value) == {}


def test_a_class_may_change_while_its_slots_are_read():
    class Point:
        __slots__ = ("x", "y")

    point, numbers = Point(), itertools.count()
    point.x = 1

    def interleave(frame, event, argument):
        """Add to the class as another thread does when it first copies or pickles an instance."""
        if (number := next(numbers)) < 20:
            setattr(Point, f"cached_{number}", None)
        return interleave

    previous = sys.gettrace()
    sys.settrace(interleave)
    try:
        found = introspect.static_attributes(point)
    finally:
        sys.settrace(previous)
    assert found == {"x": 1}


def test_a_closure_may_have_unassigned_variables():
    early = None

    def function():
        return early, late

    cells = introspect.closure_cells(function)
    assert list(cells) == ["early", "late"]
    assert introspect.closure_variables(function) == {"early": None}
    assert introspect.read_cell(cells["late"], "default") == "default"

    late = 2
    assert introspect.read_cells(cells) == {"early": None, "late": 2}
    assert introspect.closure_variables(lambda: None) == {}


def test_variables_are_selected_in_the_order_of_their_names():
    selected = introspect.select_variables({"a": 1, "b": None, "c": 3}, ["b", "missing", "a"])
    assert list(selected.items()) == [("b", None), ("a", 1)]


def test_nested_code_is_read_depth_first():
    def outer():
        def first():
            return lambda: json.loads

        def second():
            return sys.argv

        return first, second, np.pi

    code = outer.__code__
    assert [nested.co_name for nested in introspect.nested_code(code)] == ["outer", "first", "<lambda>", "second"]
    assert introspect.names_used(code) == ["np", "pi", "json", "loads", "sys", "argv"]
