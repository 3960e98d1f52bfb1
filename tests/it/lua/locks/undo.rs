//! Rollback of an undelivered grant.

use super::scenario::run;

#[tokio::test]
async fn after_resend_or_expiry() {
    run("
        try a a                      => acquired new
        undo a                       => undone
        try b lease=1000 delay=50000 => acquired
        sleep 1000
        undo b                       => undone
        try b                        => acquired new")
    .await;
}

#[tokio::test]
async fn delivered_grant_is_kept() {
    run("
        try retried renewed released share=0 hold=50000 => acquired
        try retried' share=0                            => acquired again
        renew renewed                                   => renewed
        release released                                => released
        undo retried                                    => kept (no write)
        undo retried'                                   => kept (no write)
        undo renewed                                    => kept (no write)
        undo released                                   => kept (no write)")
    .await;
}

#[tokio::test]
async fn undone_grant_is_no_takeover() {
    run("
        try a share=0 lease=1000 => acquired
        sleep 2000
        try b share=0            => acquired
        renew a                  => lost TAKEN_OVER
        undo b                   => undone
        renew a                  => lost LEASE_OVER
        # An earlier grant that remains is still a takeover.
        try c share=0            => acquired
        sleep 1
        try b                    => acquired
        undo b                   => undone
        renew a                  => lost TAKEN_OVER
        # So is a later one.
        try d share=0 lease=1000 => acquired
        sleep 2000
        try b                    => acquired
        sleep 1
        try e share=0            => acquired
        undo b                   => undone
        renew d                  => lost TAKEN_OVER")
    .await;
}

#[tokio::test]
async fn one_of_a_batch() {
    run("
        try a share=0 lease=1000 => acquired
        sleep 1000
        # The calls of a batch all see the same time.
        try b c d share=0        => acquired
        undo b                   => undone
        get                      => lock 0 by [c,d]
        undo c                   => undone
        renew a                  => lost TAKEN_OVER")
    .await;
}
