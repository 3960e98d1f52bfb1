"""Checks that `make layers` finds each kind of violation, and ignores comments and strings."""

import pytest
from support import ROOT, attempt


@pytest.mark.parametrize(
    ("file", "code", "used"),
    [
        ("coordinator/a", "use crate::store::Store; use super::rpc::Own; // crate::rpc", None),
        ("coordinator/a", 'const A: char = \'"\'; const B: &str = r#"a "crate::rpc" redis::cmd"#;', None),
        ("coordinator/a", "use tonic::Status;", "tonic"),
        ("coordinator", "fn a() { crate::rpc::serve() }", "crate::rpc"),
        ("rpc/a", 'const URL: &str = "redis://x"; fn a() { ::redis::cmd("PING"); }', "redis"),
        ("store/a", "use crate::{\n    metrics::Metrics,\n    ledger::{self, Row},\n};", "crate::ledger"),
        ("store/a/b", "use super::super::super::coordinator::Grant;", "crate::coordinator"),
        ("ledger", "use super::{config};", "crate::config"),
    ],
)
def test_layers(tmp_path, file, code, used):
    path = tmp_path / f"src/{file}.rs"
    path.parent.mkdir(parents=True)
    path.write_text(code)
    result = attempt(ROOT / "scripts/check_layers.py", tmp_path)
    expected = (1, f"{path}: {file.split('/')[0]} must not use {used}\n") if used else (0, "")
    assert (result.returncode, result.stderr) == expected
