package io.claimlock;

/** A lock's exclusive holder and its term. This is a routing hint, not permission to act. */
public record Leader(String holder, long fencingToken) {}
