//! A lease belongs to the stream whose renewal was sent last, whichever arrives last.

use super::scenario::run;

#[tokio::test]
async fn latest_renewal_owns() {
    run("
        try a          => acquired
        renew a s.1 10 => renewed
        renew a t.1 20 => renewed
        sleep 1000
        renew a s.1 15 => renewed for 100000
        renew a s.1 20 => renewed
        renew a        => renewed
        end a s.1      => kept
        renew a s.1 21 => renewed
        end a t.1      => kept
        end a s.1      => ended")
    .await;
}

#[tokio::test]
async fn backward_clock_jump() {
    run("
        clock 7200
        try a b share=0   => acquired
        renew a s.1 now   => renewed
        renew b s.1 now   => renewed
        clock 3600
        renew a           => renewed
        renew a t.1 now   => renewed
        renew a s.1 now-1 => renewed
        end a s.1         => kept
        end a t.1         => ended
        detach b s.1 now  => renewed
        end b s.1         => kept")
    .await;
}

#[tokio::test]
async fn detach_in_any_order() {
    run("
        try a           => acquired
        renew a s.1 1   => renewed
        detach a s.1 2  => renewed
        end a s.1       => kept
        detach a s.1 12 => renewed
        renew a s.1 11  => renewed
        end a s.1       => kept
        renew a s.1 14  => renewed
        detach a s.1 13 => renewed
        detach a t.1 15 => renewed
        end a s.1       => ended")
    .await;
}

#[tokio::test]
async fn detach_creates_no_eternal_key() {
    run("
        try a          => acquired
        renew a s.1 1  => renewed
        evict e
        evict l
        detach a s.1 2 => renewed")
    .await;
}

#[tokio::test]
async fn end_keeps_delay_and_hold() {
    run("
        try a delay=30000 => acquired
        renew a s.1 1     => renewed
        end a s.1         => ended
        try b hold=60000  => held 0 for 30000 by []
        sleep 30000
        try b             => acquired
        renew b s.1 1     => renewed
        end b s.1         => ended
        try c             => held 0 for 60000 by []
        sleep 60000
        try c             => acquired
        renew c s.1 1     => renewed
        join d            => queued
        end c s.1         => ended | here: turn d 0")
    .await;
}

#[tokio::test]
async fn owner_is_notified_once() {
    run("
        try unowned lease=1000 => acquired
        sleep 1000
        try a                  => acquired
        renew a s.7 1          => renewed
        sleep 101000
        try b                  => acquired | s: lost 7 a TAKEN_OVER
        renew b s.8 1          => renewed
        force                  => forced | s: lost 8 b FORCED
        try c                  => acquired
        renew c s.7 1          => renewed
        release c              => released
        try d                  => acquired
        renew d s.7 1          => renewed
        detach d s.7 2         => renewed
        force                  => forced")
    .await;
}

#[tokio::test]
async fn expiry_among_shared_holders() {
    run("
        try long share=0 lease=900000 => acquired
        try a share=0                 => acquired
        try b share=0 delay=50000     => acquired
        renew long s.1 1              => renewed
        renew a s.1 1                 => renewed
        renew b s.1 1                 => renewed
        sleep 101000
        try x                         => held | s: lost 1 a LEASE_OVER
        try y share=0                 => acquired | s: lost 1 b TAKEN_OVER
        sleep 51000
        try z share=0                 => acquired")
    .await;
}

#[tokio::test]
async fn record_from_before_streams() {
    run("
        try a          => acquired
        eval local h = cmsgpack.unpack(redis.call('HGET', KEYS[1], 'a')) h[13], h[14] = nil redis.call('HSET', KEYS[1], 'a', cmsgpack.pack(h))
        detach a s.1 1 => renewed
        renew a        => renewed
        renew a s.1 2  => renewed
        end a s.1      => ended")
    .await;
}
