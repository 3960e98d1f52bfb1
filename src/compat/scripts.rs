//! The released helpers for Lua scripts.

use crate::store::assembly::{BATCH, split_shebang};

#[deprecated(note = "scripts are no longer rewritten; this returns its argument")]
#[doc(hidden)]
pub fn condense(text: &str) -> String {
    text.to_owned()
}

/// Wraps a self-contained script so that it runs a batch of independent calls.
#[deprecated(note = "the store batches its own scripts")]
#[doc(hidden)]
pub fn in_bunches(script: &str) -> String {
    let (shebang, script) = split_shebang(script);
    format!(
        "{shebang}local now, fast local function prepare() return function(KEYS, ARGV) {script}
end end
{BATCH}"
    )
}
