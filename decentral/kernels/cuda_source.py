"""The text that is compiled for a CUDA kernel: the files in cuda/, with one instance of the kernel under a C name.

A template can be launched only by its mangled name. CuPy finds that name with `name_expressions`, but up to version 14.0 it
then bypasses its disk cache, so that every rank compiles in every run. An instance with a C name needs no such lookup.

In the files, the definition of a kernel starts a line with `KERNEL`, `__global__` or `template`, and ends with `}` in column 0.
"""

import re
from collections.abc import Iterable
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

FOLDER = Path(__file__).parent / "cuda"
INCLUDE = re.compile(r'^#include "(.+)"$', re.MULTILINE)
DEFINITION = re.compile(
    r"^(?:template <(?P<parameters>[^>\n]*)>\s+)?(?P<head>KERNEL |__global__ [^\n]*\n +)(?P<name>\w+)(?P<rest>\(.*?^\})",
    re.MULTILINE | re.DOTALL,
)


@cache
def source() -> str:
    """Return the source of all kernels, as ASCII because CuPy writes it to a file in the encoding of the locale."""
    texts = {path.name: path.read_text(encoding="utf-8") for path in sorted(FOLDER.glob("*.cu*"))}
    order = TopologicalSorter({name: INCLUDE.findall(text) for name, text in texts.items()}).static_order()
    return "\n".join(INCLUDE.sub("", texts[name]) for name in order).encode("ascii", "replace").decode()


def symbol(name: str) -> str:
    """Return the C name of a kernel in a `program`, such as `decentral_eden_decode_float_2` for `eden_decode<float, 2>`."""
    return "_".join(["decentral", *re.findall(r"\w+", name)])


def program(names: Iterable[str]) -> str:
    """Return source code that defines only these kernels. The names are C++ names with template arguments."""
    return "\n".join([_parts()[0], *map(_instance, names), ""])


@cache
def _parts() -> tuple[str, dict[str, re.Match[str]]]:
    """The source without its kernels, and their definitions by name."""
    return DEFINITION.sub("", source()), {found["name"]: found for found in DEFINITION.finditer(source())}


def _instance(name: str) -> str:
    """The definition of a kernel, in a namespace that declares its template arguments."""
    template, *arguments = re.findall(r"\w+", name)
    definition = _parts()[1][template]
    parameters = re.findall(r"(\w+) (\w+)", definition["parameters"] or "")
    declarations = (
        f"using {parameter} = {value};" if kind == "typename" else f"constexpr {kind} {parameter} = {value};"
        for (kind, parameter), value in zip(parameters, arguments, strict=True)
    )
    kernel = f'extern "C" {definition["head"]}{symbol(name)}{definition["rest"]}'
    return "\n".join([f"namespace of_{symbol(name)} {{", *declarations, kernel, "}"])
