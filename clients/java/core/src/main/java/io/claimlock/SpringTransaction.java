package io.claimlock;

import java.lang.reflect.Method;

/** Detects Spring's transactions through their public API, without depending on Spring. */
public final class SpringTransaction {
  private static final Method IS_ACTIVE =
      find(
          "org.springframework.transaction.support.TransactionSynchronizationManager",
          "isActualTransactionActive");
  private static final Method IS_TEST =
      IS_ACTIVE == null
          ? null
          : find("org.springframework.test.context.transaction.TestTransaction", "isActive");

  private SpringTransaction() {}

  /** Whether this thread is in a transaction, unless it runs a {@code @Transactional} test. */
  public static boolean isOpen() {
    try {
      return IS_ACTIVE != null
          && (boolean) IS_ACTIVE.invoke(null)
          && !(IS_TEST != null && (boolean) IS_TEST.invoke(null));
    } catch (ReflectiveOperationException e) {
      throw new LinkageError("cannot check for a Spring transaction", e);
    }
  }

  /** Returns null if the class is absent. */
  private static Method find(String type, String method) {
    try {
      return Class.forName(type).getMethod(method);
    } catch (ClassNotFoundException e) {
      return null;
    } catch (NoSuchMethodException e) {
      throw new LinkageError("unsupported Spring version; upgrade the Claimlock client", e);
    }
  }
}
