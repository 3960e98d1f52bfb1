package io.claimlock;

import java.io.IOException;
import java.nio.file.Path;
import java.util.regex.Pattern;

/** The client's credential, reloaded at most once a second if it comes from a file. */
final class BearerToken {
  private static final Pattern PRINTABLE = Pattern.compile("[ -~]+");

  private final Path file;
  private volatile String value;
  private volatile long loadedAt;

  BearerToken(Settings settings) {
    file = settings.credentialFile;
    value = settings.credential;
    if (file != null && value != null) {
      throw new IllegalArgumentException(
          "set only one of CLAIMLOCK_CREDENTIAL and CLAIMLOCK_CREDENTIAL_FILE");
    }
    if (file != null) {
      loadedAt = Durations.now();
      try {
        value = TextFile.read(file).strip();
      } catch (IOException e) {
        throw new IllegalArgumentException("cannot read a credential: " + e, e);
      }
    }
    if (value != null && !PRINTABLE.matcher(value).matches()) {
      throw new IllegalArgumentException(
          "credential must be printable ASCII, not empty, and without line breaks");
    }
  }

  /** The token, or null if there is none. */
  String get() {
    return file != null && Durations.now() - loadedAt > Durations.SECOND ? reload() : value;
  }

  String reload() {
    if (file != null) {
      loadedAt = Durations.now();
      try {
        String text = TextFile.read(file).strip();
        if (PRINTABLE.matcher(text).matches()) {
          value = text;
        }
      } catch (IOException e) {
        // The file can be missing or empty during a rotation, so keep the previous token.
      }
    }
    return value;
  }
}
