package io.claimlock;

import com.google.common.reflect.AbstractInvocationHandler;
import com.google.common.reflect.Reflection;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/**
 * Guards the connection of a {@code once} callback, and its statements. After another thread has
 * rolled back, their writes could commit without the step's record.
 */
final class StepConnection extends AbstractInvocationHandler {
  private static final String IN_FAILED_TRANSACTION = "25P02";

  private final Object target;
  private final OnceStep<?, SQLException> step;

  private StepConnection(Object target, OnceStep<?, SQLException> step) {
    this.target = target;
    this.step = step;
  }

  static Connection wrap(Connection connection, OnceStep<?, SQLException> step) {
    return Reflection.newProxy(Connection.class, new StepConnection(connection, step));
  }

  @Override
  protected Object handleInvocation(Object proxy, Method method, Object[] arguments)
      throws Throwable {
    if (target instanceof Statement statement
        && method.getName().startsWith("execute")
        && (!isOpen() || statement.getConnection().getAutoCommit())) {
      throw new IllegalStateException(
          "the transaction of step \""
              + step.name
              + "\" has ended; wait for once before ending it");
    }
    try {
      Object result = method.invoke(target, arguments);
      return Statement.class.isAssignableFrom(method.getReturnType())
          ? Reflection.newProxy(method.getReturnType(), new StepConnection(result, step))
          : result;
    } catch (InvocationTargetException e) {
      throw e.getCause();
    }
  }

  private boolean isOpen() throws SQLException {
    try {
      return step.isOpen();
    } catch (SQLException e) {
      if (IN_FAILED_TRANSACTION.equals(e.getSQLState())) {
        // Only a rollback, as to a savepoint, can succeed now.
        return true;
      }
      throw e;
    }
  }
}
