//! The Lua scripts, called without the server.

mod claims;
pub mod equivalence;
mod locks;
mod quorum;

use crate::support::scripts::{assemble_from, read_lua};
use crate::support::{Backend, Stores};

/// Lua refuses to load a function that captures more than 60 variables.
#[tokio::test]
async fn script_can_use_more_constants() {
    let more = "local _ = {NONCE, BEFORE, WAITERS, LATE_CALL, CACHED_UNTIL, INDEX_MARGIN_MS, SPENT_KEPT, TOLD_FOR}";
    let general =
        read_lua("mirror_claim.lua").replacen("\nlocal ", &format!("\n{more}\nlocal "), 1);
    let script = redis::Script::new(&assemble_from("claim", &general, ""));
    let stores = Stores::start(Backend::Redis).await;
    script
        .load_async(&mut stores.redis.connect().await)
        .await
        .unwrap();
}
