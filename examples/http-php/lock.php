<?php
require __DIR__ . '/claimlock.php';

function withLock(string $resource, iterable $items, callable $step): void
{
    $id = ['resource' => $resource, 'lockToken' => bin2hex(random_bytes(16))];
    try {
        $outcome = claimlock('AcquireLock', $id + ['holder' => gethostname(), 'lease' => '60s', 'wait' => '10s']);
        if (!isset($outcome['acquired'])) throw new RuntimeException('not run: ' . key($outcome));
        foreach ($items as $item) {
            if (!isset(claimlock('RenewLock', $id)['renewed'])) throw new RuntimeException('the lock was lost');
            $step($item, (int) $outcome['acquired']['fencingToken']);
        }
    } finally {
        $release = claimlock('ReleaseLock', $id);
    }
    if (!isset($release['released'])) throw new RuntimeException('the lock was lost during the last step');
}

withLock('nightly-report', ['sales', 'refunds'], fn ($part, $fencingToken) => print("$part $fencingToken\n"));
