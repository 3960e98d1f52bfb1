package io.claimlock;

import io.claimlock.Claim.StepFunction;
import io.claimlock.Claim.StepWork;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import javax.sql.DataSource;

/**
 * Runs steps: named parts of the work of a {@link Claim} or a {@link Resumable} function, which are
 * recorded in the application's PostgreSQL.
 */
// A new overload with a released one's arity would make Mockito stubs that use any() ambiguous.
public sealed interface Steps permits Claim, Run {
  /** The idempotency key. */
  String key();

  /** The user or merchant who owns the key, or empty. */
  String scope();

  /**
   * Runs a step in a JDBC transaction, and gives the work a connection that refuses statements
   * after that transaction has ended. See the full form.
   */
  default <T, E extends Exception> T once(
      Connection transaction, String name, StepCodec<T> codec, StepFunction<Connection, T, E> work)
      throws SQLException, E {
    return onceWithTimeout(transaction, name, codec, work, null);
  }

  /** Runs a step in a JDBC transaction, with an idle timeout. See the full form of {@code once}. */
  default <T, E extends Exception> T onceWithTimeout(
      Connection transaction,
      String name,
      StepCodec<T> codec,
      StepFunction<Connection, T, E> work,
      Duration idleTimeout)
      throws SQLException, E {
    var step = new OnceStep<>(context(), SqlExecutor.of(transaction), name, codec);
    StepWork<T, E> guarded = () -> work.apply(StepConnection.wrap(transaction, step));
    return context().<T, SQLException, E>track(name, () -> step.execute(guarded, idleTimeout));
  }

  /** Runs a step with the default idle timeout. See the full form. */
  default <T, X extends Exception, E extends Exception> T once(
      SqlExecutor<X> transaction, String name, StepCodec<T> codec, StepWork<T, E> work)
      throws X, E {
    return once(transaction, name, codec, work, null);
  }

  /**
   * Commits the work's writes at most once for this key and name, and returns the same result to
   * every attempt. The work must write only in this transaction. Roll it back if this throws.
   * Otherwise commit it before the claim is completed, which fails while it is open.
   *
   * @param idleTimeout as in {@link Fenceable#fence(SqlExecutor, Duration)}
   * @throws ClaimRejectedException if another attempt is in this step, or had a different request
   * @throws LeaseLostException if the claim was lost before the work started
   * @throws IllegalStateException outside a transaction, or if this attempt has used the name
   */
  default <T, X extends Exception, E extends Exception> T once(
      SqlExecutor<X> transaction,
      String name,
      StepCodec<T> codec,
      StepWork<T, E> work,
      Duration idleTimeout)
      throws X, E {
    var step = new OnceStep<>(context(), transaction, name, codec);
    return context().<T, X, E>track(name, () -> step.execute(work, idleTimeout));
  }

  /** Records a call through a JDBC pool, without {@code rerunAfter}. See the full form. */
  default <T> T callOnce(
      DataSource pool,
      String name,
      StepCodec<T> codec,
      StepFunction<String, T, ?> run,
      StepFunction<String, Optional<T>, ?> recover)
      throws SQLException {
    return callOnceOn(pool == null ? null : CallPool.of(pool), name, codec, run, recover);
  }

  /**
   * Records a call through a pool with options, without {@code rerunAfter}. See {@code callOnce}.
   */
  default <T> T callOnceOn(
      CallPool pool,
      String name,
      StepCodec<T> codec,
      StepFunction<String, T, ?> run,
      StepFunction<String, Optional<T>, ?> recover)
      throws SQLException {
    return callOnce(pool, name, codec, run, recover, null);
  }

  /**
   * Starts an external call at most once for this key and name, and returns the same result to
   * every attempt. Both functions receive the {@link Claim#reference}.
   *
   * <p>If this fails or is interrupted before {@code run} starts, or cannot record the result, the
   * client keeps trying to store that on a pool in the background, for up to ten minutes.
   *
   * @param database commits each statement on the primary; usually a {@link CallPool}
   * @param run makes the call. It returns a decline as a result, and throws {@link
   *     NoEffectException} only if the call is certain to have done nothing. If the provider
   *     deduplicates the reference, wrap it with {@link Resendable#within}.
   * @param recover finds an earlier attempt's call. It returns empty only if the provider does not
   *     know the reference, and throws if the lookup fails.
   * @param rerunAfter the age at which a call that is not found runs again, or null for never. At
   *     least the lease. A call that was delayed for longer happens twice.
   * @throws CallPendingException if the call may have happened, and has no recorded result
   * @throws IllegalStateException inside a transaction, if this attempt has used the name, or if
   *     the result cannot be stored
   * @throws CallException if the thread was interrupted before {@code run} started
   */
  default <T, X extends Exception> T callOnce(
      SqlExecutor<X> database,
      String name,
      StepCodec<T> codec,
      StepFunction<String, T, ?> run,
      StepFunction<String, Optional<T>, ?> recover,
      Duration rerunAfter)
      throws X {
    var step = new CallStep<>(context(), database, name, codec);
    return context().<T, X, X>track(name, () -> step.execute(run, recover, rerunAfter));
  }

  private StepContext context() {
    return this instanceof Claim claim ? claim.steps : (Run) this;
  }
}
