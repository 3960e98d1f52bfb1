//! A store that forgets its scripts, or does not answer, under a stream's calls.

use super::*;
use crate::support::failures::told;

#[tokio::test]
async fn scripts_that_redis_forgets_in_the_middle_of_a_bunch_are_loaded_for_each_call() {
    const CALLS: usize = 2_000;
    let world = World::start().await;
    let mut connection = world.redis.connect().await;
    let preloaded = world.redis.calls("script|load").await;
    world.redis.stop_process();
    let bunch = |of: &str| -> Vec<_> {
        let send = |n: usize| world.stream.send(claim(&format!("{of}-{n}"), "a"));
        (0..CALLS).map(send).collect()
    };
    // Redis finds these before the order to forget, and some of the others after it.
    let before = bunch("before");
    let forgetting = tokio::spawn(async move {
        let mut flush = redis::cmd("SCRIPT");
        flush.arg("FLUSH").exec_async(&mut connection).await
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let after = bunch("after");
    world.redis.resume_process();
    forgetting.await.expect("no panic").expect("it is done");
    for sent in before.into_iter().chain(after) {
        assert!(!claimed(sent.comes().await).already_held);
    }
    assert!(
        world.redis.calls("script|load").await > preloaded,
        "none was missing"
    );
    world.finish().await;
}

#[tokio::test]
async fn while_the_store_is_away_every_call_is_told_in_its_time_and_the_stream_goes_on() {
    const CALLS: usize = 2_000;
    let settings = crate::support::service::store_timeout(Duration::from_millis(500));
    let world = World::with(settings).await;
    let answers = async || world.stream.ask(claim("key", "a")).await.ok();
    eventually("the store to answer in time", answers).await;
    world.redis.stop_process();
    let sent: Vec<_> = (0..CALLS)
        .map(|number| world.stream.send(claim(&format!("k{number}"), "a")))
        .collect();
    for sent in sent {
        let status = sent.comes().await.expect_err("it cannot be asked");
        assert_eq!(told(&status).reason, "STORE_UNAVAILABLE");
    }
    world.redis.resume_process();
    eventually("the store to be back", async || {
        world.stream.ask(claim("key", "a")).await.ok()
    })
    .await;
    world.finish().await;
}
