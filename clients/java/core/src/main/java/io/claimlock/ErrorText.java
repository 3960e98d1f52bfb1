package io.claimlock;

import java.util.regex.Pattern;

/** Keeps text from users or the server from forging log lines. */
final class ErrorText {
  private static final Pattern CONTROL = Pattern.compile("[\\p{Cc}\\p{Zl}\\p{Zp}]");

  private ErrorText() {}

  static String escape(String text) {
    return CONTROL
        .matcher(String.valueOf(text))
        .replaceAll(match -> "\\\\u%04x".formatted((int) match.group().charAt(0)));
  }
}
