#!/usr/bin/env python3
"""Fails if Rust files under one of the given directories import each other.

An import counts against the file that defines the item, so a re-export is not one. Neither is an
import from an ancestor, which is how a module's files extend its types. Tests are ignored.
"""

import graphlib
import re
import sys
from pathlib import Path

Module = tuple[str, ...]

NOT_CODE = re.compile(r"""//[^\n]*|\br(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.S)
USE = re.compile(r"(?:pub\S* )?\buse ([^;]+);")


def imports(code: str) -> dict[str, list[str]]:
    """Maps each imported name to its path."""
    tree = re.sub(r"\s", "", ",".join(USE.findall(code)).replace(" as ", "="))
    while group := re.search(r"([\w:]*)\{([^{}]*)\}", tree):
        tree = tree.replace(group[0], ",".join(group[1] + item for item in group[2].split(",") if item), 1)
    items = (item.replace("::self", "").partition("=") for item in tree.split(","))
    return {alias or path.split("::")[-1]: path.split("::") for path, _, alias in items}


def check(root: Path) -> None:
    code: dict[Module, str] = {}
    for file in root.rglob("*.rs"):
        if file.stem != "tests" and file.parent.name != "generated":
            module = () if file == root / "lib.rs" else file.relative_to(root).with_suffix("").parts
            code[module] = NOT_CODE.sub(" ", file.read_text("utf-8")).split("mod tests {")[0]
    names = {module: imports(text) for module, text in code.items()}

    def define(module: Module, path: list[str], hops: int = 8) -> Module:
        for index, name in enumerate(path, 1):
            if name in ("crate", "super", "self"):
                module = {"crate": (), "super": module[:-1], "self": module}[name]
            elif (*module, name) in code and index < len(path):
                module = (*module, name)
            elif name in names[module] and hops:  # A `use super::` in an inline module can lead back here.
                return define(module, names[module][name] + path[index:], hops - 1)
            else:
                break
        return module

    graph = {}
    for module, text in code.items():
        paths = set(re.findall(r"(?<![\w:.])\w+(?:::\w+)*", USE.sub("", text)))
        used = {define(module, path.split("::")) for path in paths}
        graph[module] = {other for other in used if other != module[: len(other)]}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        sys.exit(f"{root}: import cycle: " + " -> ".join("::".join(module) for module in reversed(error.args[1])))


for directory in sys.argv[1:]:
    check(Path(directory))
