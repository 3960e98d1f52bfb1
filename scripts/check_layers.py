#!/usr/bin/env python3
"""Checks that the request path points one way: rpc, then coordinator, then store or ledger.

Cargo enforces the layers between crates. Usage: check_layers.py [REPOSITORY]
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

OUTER = {"app", "cli", "config", "doctor"}
GRPC, REDIS, POSTGRES = {"tonic", "prost"}, {"redis"}, {"tokio_postgres"}
# The modules and the crates that each layer must not use.
FORBIDDEN = {
    "rpc": (OUTER, REDIS | POSTGRES),
    "coordinator": (OUTER | {"rpc"}, GRPC | REDIS | POSTGRES),
    "store": (OUTER | {"rpc", "coordinator", "ledger"}, GRPC | POSTGRES),
    "ledger": (OUTER | {"rpc", "coordinator", "store"}, GRPC | REDIS),
}

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|/\*.*?\*/|\b[bc]?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'""", re.S
)


def paths(file: Path) -> Iterator[list[str]]:
    """The qualified paths in a Rust file, with `a::{b, c}` expanded to `a::b` and `a::c`."""
    code = COMMENT_OR_LITERAL.sub(" ", file.read_text("utf-8"))
    while group := re.search(r"([\w:]+::)\{([^{}]*)\}", code):
        code = code.replace(group[0], ",".join(group[1] + item.strip() for item in group[2].split(",")))
    return (path.split("::") for path in re.findall(r"\w+(?:::\w+)+", code))


def problems(source: Path) -> Iterator[str]:
    for layer, (modules, crates) in FORBIDDEN.items():
        for file in [*source.glob(f"{layer}.rs"), *source.glob(f"{layer}/**/*.rs")]:
            root = ["super"] * len(file.relative_to(source).parts)
            for path in paths(file):
                prefix = root if path[0] == "super" else ["crate"]
                if path[0] in crates:
                    yield f"{file}: {layer} must not use {path[0]}"
                elif module := next((name for name in modules if path[: len(prefix) + 1] == [*prefix, name]), None):
                    yield f"{file}: {layer} must not use crate::{module}"


if __name__ == "__main__":
    sys.exit("\n".join(sorted(set(problems(Path(*sys.argv[1:], "src"))))) or None)
