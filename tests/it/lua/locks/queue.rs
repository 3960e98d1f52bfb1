//! Queue positions, in the moments between a release and the next waiter's attempt.

use super::scenario::run;

#[tokio::test]
async fn only_the_first_is_granted() {
    run("
        try h           => acquired
        join a at=there => queued first of 1
        join b share=0  => queued behind of 2
        try h'          => acquired again
        join h''        => acquired again
        renew h         => renewed
        release h       => released
        join b          => queued behind
        try x           => held 2 for 1000 by [] (no write)
        try y share=0   => held 2 for 1000 by [] (no write)
        get             => lock 2 by []
        join y          => queued
        queue           => [a,b,y]
        join a          => acquired new
        force           => forced
        try x           => held 2")
    .await;
}

#[tokio::test]
async fn readers_and_writers() {
    run("
        try h share=0      => acquired
        join w1            => queued
        join r1 r2 share=0 => queued
        join w2            => queued
        join r3 share=0    => queued
        release h          => released
        join w1            => acquired
        join r1 r2         => queued
        release w1         => released
        join r2            => queued
        join r1 r2         => acquired
        join r3            => queued
        release r1         => released
        join w2            => queued
        release r2         => released
        join w2            => acquired
        release w2         => released
        join r3            => acquired
        queue              => none")
    .await;
}

#[tokio::test]
async fn first_has_the_lowest_limit() {
    run("
        try h1 h2 h3 share=3 => acquired
        join narrow share=2  => queued
        join wide share=3    => queued
        release h1           => released
        join narrow wide     => queued
        release h2           => released
        join narrow          => acquired
        join wide            => queued
        release narrow       => released
        join wide            => acquired
        queue                => none")
    .await;
}

#[tokio::test]
async fn retry_keeps_position_and_mode() {
    run("
        try h            => acquired
        join a b         => queued
        join a' at=there => queued first of 2
        queue            => [a,b]
        try b' share=0   => other_mode (no write)
        join b'          => other_mode (no write)
        last b'          => other_mode (no write)")
    .await;
}

#[tokio::test]
async fn superseded_call_gets_nothing() {
    run("
        try h            => acquired
        join a           => queued
        join a' at=there => queued
        join a           => held 1 (no write)
        last a           => held 1 (no write)
        release h        => released
        join a           => held 1 (no write)
        last a           => held 1 (no write)
        undo a           => kept (no write)
        join a'          => acquired new
        heartbeat here a => first elsewhere superseded [1] spent []
        undo a'          => undone")
    .await;
}

#[tokio::test]
async fn try_leaves_position_alone() {
    run("
        try h              => acquired
        join a b           => queued
        try a' b'          => held (no write)
        release h          => released
        try b              => held
        try a'             => acquired
        queue              => [b]
        heartbeat here a b => first b in 100000 superseded [1]")
    .await;
}

#[tokio::test]
async fn last_attempt_leaves() {
    run("
        try h     => acquired
        join a b  => queued
        last a    => held 1 for 100000
        join a'   => queued
        queue     => [b,a]
        release h => released
        last a'   => held
        last b    => acquired
        queue     => none")
    .await;
}

#[tokio::test]
async fn every_exit_deletes_the_keys() {
    run("
        try h     => acquired
        join a    => queued
        undo a    => undone
        queue     => none
        join b    => queued
        last b    => held
        queue     => none
        join c    => queued
        release c => lost NOT_FOUND
        queue     => none
        join c c' => lost RELEASED
        join d    => queued
        release h => released
        try d     => acquired
        queue     => none")
    .await;
}

#[tokio::test]
async fn lost_reply_to_a_grant() {
    run("
        try h            => acquired
        join a           => queued
        release h        => released
        join a           => acquired new
        heartbeat here a => first elsewhere superseded [] spent []
        queue            => none
        join a           => acquired new")
    .await;
}
