package io.claimlock;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;

import com.google.common.base.Splitter;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

class SettingsTest {
  @ParameterizedTest
  @CsvSource({"2, 2000", "2.5, 2500", "500ms, 500", "10s, 10000", "1m, 60000", "'', 10000"})
  void parsesTheCallTimeout(String text, long millis) {
    var settings = Settings.from(Map.of("CLAIMLOCK_CALL_TIMEOUT", text));
    assertThat(settings.callTimeout).hasMillis(millis);
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "http://localhost",
        "http://[::1]:7420",
        "https://localhost:7420/",
        "http://127.0.0.1:1, http://127.0.0.1:2,"
      })
  void acceptsEndpoints(String endpoint) {
    new Claimlock(new Settings().endpoint(endpoint)).close();
  }

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      textBlock =
          """
          ENDPOINT=localhost:7420                             | invalid endpoint
          ENDPOINT=http://localhost/path                      | invalid endpoint
          ENDPOINT=http://localhost:1,https://localhost:2     | same scheme
          CALL_TIMEOUT=soon                                   | CLAIMLOCK_CALL_TIMEOUT
          CALL_TIMEOUT=0                                      | positive
          CREDENTIAL=a CREDENTIAL_FILE=b                      | only one
          CREDENTIAL=é                                        | printable ASCII
          CREDENTIAL_FILE=missing                             | cannot read
          ENDPOINT=https://localhost CA_FILE=missing          | invalid TLS files
          ENDPOINT=https://localhost CA_FILE=pom.xml          | invalid TLS files
          ENDPOINT=https://localhost CLIENT_CERT_FILE=pom.xml | both
          """)
  void rejectsInvalidVariables(String variables, String message) {
    String prefixed = "CLAIMLOCK_" + variables.replace(" ", " CLAIMLOCK_");
    var environment = Splitter.on(' ').withKeyValueSeparator('=').split(prefixed);
    assertThatIllegalArgumentException()
        .isThrownBy(() -> new Claimlock(Settings.from(environment)))
        .withMessageContaining(message);
  }

  @Test
  void credentialFileMayStartWithAByteOrderMark(@TempDir Path directory) throws IOException {
    Path file = Files.writeString(directory.resolve("file"), "\uFEFFtoken\r\n\r\n");
    assertThat(new BearerToken(new Settings().credentialFile(file)).get()).isEqualTo("token");
  }

  @ParameterizedTest
  @CsvSource({"fffe6100, not UTF-8", "636166e9, not UTF-8", "610aefbbbf62, byte order mark"})
  void rejectsAnUndecodableFile(String hex, String cause, @TempDir Path directory)
      throws IOException {
    Path file = Files.write(directory.resolve("file"), HexFormat.of().parseHex(hex));
    assertThatIllegalArgumentException()
        .isThrownBy(() -> new BearerToken(new Settings().credentialFile(file)))
        .withMessageContaining(cause);
    assertThatIllegalArgumentException()
        .isThrownBy(() -> new TlsFiles(new Settings().caFile(file)))
        .withMessageContaining(cause);
  }
}
