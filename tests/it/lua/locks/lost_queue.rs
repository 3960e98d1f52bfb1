//! Heartbeats rebuild a queue of which Redis has lost some or all keys.

use super::scenario::run;

#[tokio::test]
async fn rebuilt_with_old_tickets() {
    run("
        try h               => acquired
        join a b c d        => queued
        flush
        try x               => acquired
        heartbeat there d b => first b
        heartbeat here a c  => first a
        queue               => [a,b,c,d]
        join d' c' b' a'    => queued
        queue               => [a,b,c,d]
        release x           => released
        join a'             => acquired")
    .await;
}

#[tokio::test]
async fn newcomer_joins_behind() {
    run("
        try h                              => acquired
        join a                             => queued
        # A ticket from a clock that was ahead.
        join ahead ticket=4503599627370496 => queued
        flush
        try x                              => acquired
        heartbeat here ahead               => first ahead
        join new                           => queued
        heartbeat here a                   => first a
        queue                              => [a,ahead,new]")
    .await;
}

#[tokio::test]
async fn holders_and_spent_tokens_stay_out() {
    run("
        try h                                        => acquired
        join got renewed share=0                     => queued
        join ended share=0 lease=1000                => queued
        join freed waits share=0                     => queued
        release h                                    => released
        join got renewed ended freed                 => acquired
        renew renewed                                => renewed
        release freed                                => released
        sleep 1100
        heartbeat here got renewed ended freed waits => first waits in 0 superseded [2] spent [ended,freed]
        queue                                        => [waits]")
    .await;
}

#[tokio::test]
async fn any_key_evicted() {
    let mut scenario = run("").await;
    for suffix in ["h", "e", "m", "s", "l", "q", "w", "d"] {
        for (mode, is_held) in [
            ("", true),
            ("", false),
            ("share=1", true),
            ("share=1", false),
        ] {
            let release = if is_held { "" } else { "release h => released" };
            // Without the queue's key, nothing shows a newcomer that others wait.
            let newcomer = if suffix == "q" {
                ""
            } else {
                "join x => queued"
            };
            let steps = format!(
                "
                try h lease=2000       => acquired
                join a {mode} at=there => queued
                join b {mode}          => queued
                join c {mode} at=there => queued
                {release}
                evict {suffix}
                {newcomer}
                heartbeat here b       => first
                heartbeat there a c    => first a
                sleep 2000
                join b c               => queued
                join a                 => acquired
                release a              => released
                join c                 => queued
                join b                 => acquired
                release b              => released
                join c                 => acquired
                release c              => released
                join x                 => acquired
                queue                  => none"
            );
            scenario.restart(&steps).await;
        }
    }
}

#[tokio::test]
async fn dead_waiters_expire_despite_eviction() {
    let mut scenario = run("").await;
    for (suffix, at_first) in [("q", "acquired"), ("w", "held"), ("d", "held")] {
        let steps = format!(
            "
            try h      => acquired
            join a b c => queued
            release h  => released
            evict {suffix}
            try x      => {at_first}
            sleep 3100
            try x      => acquired
            try y      => held
            get        => lock 0
            queue      => none"
        );
        scenario.restart(&steps).await;
    }
}

#[tokio::test]
async fn refusal_creates_no_eternal_key() {
    run("
        try h lease=1000 => acquired
        join a           => queued
        sleep 1100
        evict s
        join a' share=0  => other_mode")
    .await;
}

#[tokio::test]
async fn evicted_ends_leave_one_holder() {
    run("
        try a   => acquired
        evict e
        try b   => acquired
        renew a => lost
        renew b => renewed")
    .await;
}
