//! Each script returns every reply that its header documents, and nothing else.

use super::scenario::run;

#[tokio::test]
async fn acquire_lock() {
    run("
        try a delay=7   => acquired new for 100000 fence now
        sleep 1000
        # The instance resends a call whose reply it lost. After another call has seen the grant, that is a retry too.
        try a           => acquired new for 100000
        try a' a        => acquired again for 100000
        try a'' share=0 => other_mode
        try b           => held 0 for 100007 by [a]
        try c share=0   => held 0 for 100007 by [a]
        release a       => released
        try a           => lost RELEASED
        try b           => acquired
        sleep 100000
        try b           => lost LEASE_OVER
        try c           => acquired
        try b           => lost TAKEN_OVER
        force           => forced
        try c           => lost FORCED
        try web         => acquired
        transfer web e  => acquired
        try web         => lost ADOPTED
        join f          => queued first of 1 for 100000 by [e]
        join g          => queued behind of 2
        join f          => queued first of 2
        late try d      => late")
    .await
    .assert_covers_header("acquire_lock");
}

#[tokio::test]
async fn time_until_next_change() {
    run("
        try early share=2 lease=50000            => acquired
        try last share=0 lease=80000 hold=200000 => acquired
        try reader share=0                       => held 0 for 50000 by [early,last]
        try writer                               => held 0 for 200000
        renew early 300000                       => renewed
        try reader                               => held 0 for 200000
        try writer                               => held 0 for 300000")
    .await;
}

#[tokio::test]
async fn force_release_lock() {
    run("
        force                                     => forced 0 of []
        try former share=0 lease=1000 delay=50000 => acquired
        sleep 2000
        try a b share=0                           => acquired
        sleep 3000
        late force                                => late
        force a                                   => forced 1 of [a] held 3000000
        # Grants have distinct times, so that of b is 1 µs after that of a.
        force                                     => forced 1 of [b,former] held 1000000,2999999")
    .await
    .assert_covers_header("force_release_lock");
}

#[tokio::test]
async fn keep_waiting() {
    run("
        heartbeat here         => first elsewhere superseded [] spent []
        queue                  => none
        try h                  => acquired
        join a b               => queued
        join c at=there        => queued
        heartbeat here b a     => first a in 100000 superseded [] spent []
        heartbeat there c      => first elsewhere superseded [] spent []
        join a'                => queued
        release b              => lost NOT_FOUND
        heartbeat here b a a'  => first a in 100000 superseded [2] spent [b]
        release h              => released
        heartbeat here a'      => first a in 0 superseded [] spent []
        late heartbeat here a' => late")
    .await
    .assert_covers_header("keep_waiting");
}

#[tokio::test]
async fn undo_lock() {
    run("
        undo a                                                     => kept
        try a share=1 hold=50000 delay=50000 seen=4503599627370496 => acquired new for 100000 fence 4503599627370497
        late undo a                                                => late
        undo a'                                                    => kept
        undo a                                                     => undone
        undo a                                                     => kept
        get                                                        => free
        # Only the record keeps the next fencing token above the last.
        try a'                                                     => acquired new for 100000 fence 4503599627370498
        release a                                                  => released
        try b                                                      => acquired new for 100000 fence 4503599627370499")
    .await
    .assert_covers_header("undo_lock");
}

#[tokio::test]
async fn transfer_lock() {
    let scenario = run("
        transfer a b      => lost NOT_FOUND (no write)
        try a             => acquired
        join w            => queued
        transfer a w      => in_use (no write)
        release w         => lost
        late transfer a b => late
        sleep 99000
        transfer a b      => acquired new for 100000 fence now
        transfer a b      => acquired new for 100000
        transfer a c      => lost ADOPTED (no write)
        # The ticket gets the new lease, because its own has expired.
        sleep 2000
        late return a b   => late
        return a b'       => kept
        return a b        => undone
        try c             => held 0 for 98000 by [a]
        transfer a b      => acquired new
        transfer a b'     => acquired again
        return a b        => kept
        cancel a b        => undone
        transfer a b      => lost RELEASED
        sleep 100000
        transfer a c      => lost LEASE_OVER
        try d             => acquired
        transfer a c      => lost TAKEN_OVER
        force             => forced
        transfer d c      => lost FORCED")
    .await;
    scenario.assert_covers_header("transfer_lock");
    scenario.assert_covers_header("undo_transfer");
}

#[tokio::test]
async fn detach_lock() {
    run("
        detach a s.1 1      => lost NOT_FOUND
        try a               => acquired
        sleep 1000
        detach a s.1 1      => renewed for 99000
        late detach a s.1 9 => late
        release a           => released
        detach a s.1 3      => lost RELEASED
        try b               => acquired
        sleep 100000
        detach b s.1 1      => lost LEASE_OVER
        try c               => acquired
        detach b s.1 1      => lost TAKEN_OVER
        transfer c d        => acquired
        detach c s.1 1      => lost ADOPTED
        force               => forced
        detach d s.1 1      => lost FORCED")
    .await
    .assert_covers_header("detach_lock");
}

#[tokio::test]
async fn end_lock() {
    run("
        end a s.1      => kept
        try a          => acquired
        end a s.1      => kept
        renew a s.1 1  => renewed
        end a s.2      => kept
        end a s.11     => kept
        late end a s.1 => late
        sleep 1
        end a s.1      => ended
        end a s.1      => kept
        renew a s.1 2  => lost LEASE_OVER
        try b          => acquired
        renew a s.1 3  => lost TAKEN_OVER
        renew b s.1 1  => renewed
        sleep 101000
        end b s.1      => kept")
    .await
    .assert_covers_header("end_lock");
}

#[tokio::test]
async fn look_at_lock() {
    run("
        check a s.1      => lost NOT_FOUND (no write)
        try a            => acquired
        check a s.1      => elsewhere (no write)
        renew a s.1 1    => renewed
        check a s.2      => elsewhere (no write)
        renew a 500000   => renewed
        sleep 400000
        check a s.1      => kept for 100000 (no write)
        late check a s.1 => late
        release a        => released
        check a s.1      => lost RELEASED (no write)
        try b            => acquired
        renew b s.1 1    => renewed
        sleep 101000
        check b s.1      => lost LEASE_OVER (no write)
        try c            => acquired
        check b s.1      => lost TAKEN_OVER (no write)
        transfer c d     => acquired
        check c s.1      => lost ADOPTED (no write)
        force            => forced
        check d s.1      => lost FORCED (no write)")
    .await
    .assert_covers_header("look_at_lock");
}

#[tokio::test]
async fn late_calls_write_nothing() {
    run("
        try a               => acquired
        late renew a 900000 => late
        late release a      => late
        late get            => late")
    .await;
}
