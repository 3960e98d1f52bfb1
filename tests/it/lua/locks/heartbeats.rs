//! Waiters stay queued while their instance sends heartbeats, and 3 s longer.

use super::scenario::run;

#[tokio::test]
async fn dropped_after_three_seconds() {
    run("
        try h                => acquired
        join dead at=there   => queued
        join alive           => queued
        release h            => released
        sleep 2900
        heartbeat here alive => first elsewhere
        join alive           => queued
        sleep 200
        get                  => lock 1
        heartbeat here alive => first alive in 0
        join alive           => acquired
        queue                => none
        release alive        => released
        join dead            => acquired")
    .await;
}

#[tokio::test]
async fn outlast_token_retention() {
    let mut scenario = run("
        try h lease=1000000000 => acquired
        join a                 => queued
        join b at=there        => queued")
    .await;
    // Longer than the keys of a queue last without a heartbeat.
    let beat = "sleep 2900\n heartbeat here a => first a\n heartbeat there b => first elsewhere\n";
    scenario.then("retention 1000").await;
    scenario.then(&beat.repeat(40)).await;
    scenario.then("queue => [a,b]").await;
}

#[tokio::test]
async fn grace_period_after_outage() {
    let mut scenario = run("").await;
    for first_call in [
        "join x => queued behind\n last x => held",
        "try x => held",
        "heartbeat here b => first elsewhere",
        "",
    ] {
        let steps = format!(
            "
            try h               => acquired
            join a at=there     => queued
            join b              => queued
            join c at=there     => queued
            release h           => released
            sleep 8000
            outage on
            {first_call}
            join b              => queued
            sleep 1000
            heartbeat there a c => first a in 0
            get                 => lock 3
            sleep 1000
            outage off
            heartbeat here b    => first elsewhere
            get                 => lock 3
            join a              => acquired
            undo b              => undone
            undo c              => undone
            queue               => none"
        );
        scenario.restart(&steps).await;
    }
}

#[tokio::test]
async fn grace_period_is_not_extended() {
    run("
        try h                => acquired
        join dead at=there   => queued
        join alive           => queued
        release h            => released
        sleep 8000
        outage on
        heartbeat here alive => first elsewhere
        sleep 1400
        heartbeat here alive => first elsewhere
        join alive           => queued
        sleep 200
        heartbeat here alive => first alive in 0
        join alive           => acquired
        queue                => none")
    .await;
}

#[tokio::test]
async fn backward_clock_jump() {
    run("
        clock 7200
        try h                => acquired
        join dead at=there   => queued
        join alive           => queued
        sleep 8000
        outage on
        heartbeat here alive => first elsewhere
        outage off
        clock 3600
        release h            => released
        heartbeat here alive => first elsewhere
        sleep 2100
        heartbeat here alive => first elsewhere
        join alive           => queued
        sleep 1000
        heartbeat here alive => first alive in 0
        join alive           => acquired
        queue                => none")
    .await;
}

/// Otherwise a job that skips its run while the lock is taken would skip it for no reason.
#[tokio::test]
async fn dead_queue_does_not_block_try() {
    let mut scenario = run("").await;
    for idle in [600, 20_000, 300_000] {
        let steps = format!(
            "
            try h      => acquired
            join a b c => queued
            release h  => released
            sleep 2500
            try x      => held 3
            sleep {idle}
            try x      => acquired
            queue      => none"
        );
        scenario.restart(&steps).await;
    }
}

#[tokio::test]
async fn outage_longer_than_retention() {
    run("
        retention 1000
        try h lease=500   => acquired
        join a            => queued
        join b at=there   => queued
        sleep 8000
        outage on
        heartbeat there b => first elsewhere
        heartbeat here a  => first a in 0")
    .await;
}
