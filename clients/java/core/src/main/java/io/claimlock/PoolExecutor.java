package io.claimlock;

/**
 * An executor that takes a connection from a pool for each statement, so that any thread may use it
 * at any time. {@code callOnce} retries on it in the background, and a {@link Resumer} accepts it.
 */
@FunctionalInterface
public interface PoolExecutor<X extends Exception> extends SqlExecutor<X> {}
