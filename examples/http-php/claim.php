<?php
require __DIR__ . '/claimlock.php';

function once(string $user, string $key, string $json, callable $work): string
{
    $id = ['scope' => $user, 'key' => $key, 'claimToken' => bin2hex(random_bytes(16))];
    $effect = 'ABANDON_EFFECT_NONE';
    try {
        $outcome = claimlock('Claim', $id + [
            'operation' => 'charge', 'jsonBody' => base64_encode($json),
            'lease' => '120s', 'onLeaseOver' => 'LEASE_OVER_POLICY_MARK_UNCERTAIN',
        ]);
        if (isset($outcome['replay']['response'])) return base64_decode($outcome['replay']['response']['body'] ?? '');
        if (!isset($outcome['claimed'])) throw new RuntimeException('not run: ' . key($outcome));
        $effect = 'ABANDON_EFFECT_UNKNOWN';
        $result = $work();
    } catch (Throwable $error) {
        try {
            // Also covers a grant whose response was lost. It never affects another holder.
            claimlock('Abandon', $id + ['effect' => $effect]);
        } finally {
            throw $error;
        }
    }
    $stored = claimlock('Complete', $id + [
        'receipt' => $outcome['claimed']['receipt'] ?? '', 'response' => ['body' => base64_encode($result)],
    ]);
    if (!isset($stored['completed'])) throw new RuntimeException('the work ran, but its result was not stored');
    return $result;
}

echo once('user-7', 'order-1002', '{"amount":100}', fn () => 'charge-' . uniqid()), "\n";
