//! Only the first waiter is woken, with the time in microseconds until it should try.

use super::scenario::run;

#[tokio::test]
async fn release() {
    run("
        try x           => acquired
        undo x          => undone
        try y           => acquired
        force           => forced
        release unknown => lost
        try h           => acquired
        join a at=there => queued
        join b          => queued
        renew h         => renewed
        release h       => released | there: turn a 0
        release h       => released")
    .await;
}

#[tokio::test]
async fn hold_at_least_and_lock_delay() {
    run("
        try h hold=50000              => acquired
        join a lease=1000 delay=50000 => queued
        release h                     => released | here: turn a 50000000
        sleep 50000
        join a                        => acquired
        sleep 1000
        join b                        => queued
        release a                     => released | here: turn b 0")
    .await;
}

#[tokio::test]
async fn writer_waits_for_other_readers() {
    run("
        try a b share=0                 => acquired
        try c share=0 lease=200000 hold=900000 => acquired
        join w at=there                        => queued
        release a                              => released | there: turn w 900000000
        force c                                => forced | there: turn w 100000000
        force c                                => forced 0
        force                                  => forced | there: turn w 0")
    .await;
}

#[tokio::test]
async fn each_grant_wakes_the_next() {
    run("
        try h                    => acquired
        join r1 share=0          => queued
        join r2 share=0 at=there => queued
        join w                   => queued
        release h                => released | here: turn r1 0
        join r1                  => acquired | there: turn r2 0
        join r2                  => acquired | here: turn w 100000000
        release r1               => released | here: turn w 100000000
        undo r2                  => undone | here: turn w 0")
    .await;
}

#[tokio::test]
async fn departure_of_the_first() {
    run("
        try h share=0                        => acquired
        join w1                              => queued
        join r0 r1 r2 r3 r4 share=0 at=there => queued
        join w2 w3                           => queued
        undo r4                              => undone
        last r3                              => held
        # A waiter whose token is released is woken to learn that.
        release r2                           => lost | there: turn r2 0
        undo w1                              => undone | there: turn r0 0
        undo r0                              => undone | there: turn r1 0
        release r1                           => lost | there: turn r1 0 | here: turn w2 100000000
        last w2                              => held | here: turn w3 100000000
        undo w3                              => undone
        queue                                => none")
    .await;
}

#[tokio::test]
async fn superseded_call() {
    run("
        try h             => acquired
        join a a at=there => queued
        join a'           => queued | there: taken a a
        release h         => released | here: turn a 0
        try a''           => acquired | here: taken a a'")
    .await;
}

#[tokio::test]
async fn dropping_a_dead_first_waiter() {
    let mut scenario = run("").await;
    for trigger in [
        "heartbeat there a => first a in 0",
        "heartbeat here b => first",
        "try x => held",
    ] {
        let steps = format!(
            "
            try h              => acquired
            join dead at=dead  => queued
            join a at=there    => queued
            join b             => queued
            release h          => released | dead: turn dead 0
            sleep 2000
            heartbeat there a  => first
            heartbeat here b   => first
            sleep 1200
            {trigger} | there: turn a 0"
        );
        scenario.restart(&steps).await;
    }
}
