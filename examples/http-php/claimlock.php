<?php
function claimlock(string $method, array $request): array
{
    $url = (getenv('CLAIMLOCK_ENDPOINT') ?: 'http://127.0.0.1:7420') . "/claimlock.v1.CoordinationService/$method";
    $timeout = 3 + (int) ($request['wait'] ?? 0);
    $headers = ['Content-Type: application/json', "Connect-Timeout-Ms: {$timeout}000"];
    if ($credential = getenv('CLAIMLOCK_CREDENTIAL')) $headers[] = "Authorization: Bearer $credential";
    $context = stream_context_create(['http' => [
        'method' => 'POST', 'header' => $headers, 'timeout' => $timeout + 1, 'ignore_errors' => true,
        'content' => json_encode($request, JSON_THROW_ON_ERROR),
    ]]);
    // Complete retries for longer, because the work has already run.
    foreach ($method === 'Complete' ? [0, 1, 2, 4, 8, 16, 32] : [0, 1, 2, 4] as $backoff) {
        usleep($backoff * random_int(500_000, 1_000_000));
        $stream = @fopen($url, 'r', false, $context);
        $status = $stream ? (int) explode(' ', stream_get_meta_data($stream)['wrapper_data'][0])[1] : 0;
        $response = $stream ? json_decode(stream_get_contents($stream), true) : null;
        if ($status === 200 && is_array($response)) return $response;
        if ($status >= 400 && $status < 500 && $status !== 429) break;
    }
    throw new RuntimeException("$method failed: " . ($response['message'] ?? error_get_last()['message'] ?? $status));
}
