package io.claimlock;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.google.common.base.Splitter;
import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import com.google.rpc.Status;
import io.grpc.protobuf.StatusProto;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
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
        "http://0.0.0.0",
        "https://a.invalid",
        "https://localhost:7420/",
        "http://127.0.0.1:1, http://127.0.0.1:2,"
      })
  void acceptsEndpoints(String endpoint) {
    new Claimlock(new Settings().endpoint(endpoint).credential("a")).close();
  }

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      textBlock =
          """
          ENDPOINT=localhost:7420                             | invalid endpoint
          ENDPOINT=http://localhost/path                      | invalid endpoint
          ENDPOINT=http://user:se,cr@et@a:1                   | invalid endpoint "***@a:1"
          ENDPOINT=http://localhost:1,https://localhost:2     | same scheme
          CALL_TIMEOUT=soon                                   | CLAIMLOCK_CALL_TIMEOUT
          CALL_TIMEOUT=0                                      | positive
          CREDENTIAL=a CREDENTIAL_FILE=b                      | only one
          CREDENTIAL=é                                        | printable ASCII
          CREDENTIAL_FILE=missing                             | cannot read
          ENDPOINT=https://localhost CA_FILE=missing          | invalid TLS files
          ENDPOINT=https://localhost CA_FILE=pom.xml          | invalid TLS files
          ENDPOINT=https://localhost CLIENT_CERT_FILE=pom.xml | both
          ENDPOINT=http://a.invalid CREDENTIAL=a              | CLAIMLOCK_INSECURE
          ENDPOINT=http://a.invalid CREDENTIAL_FILE=pom.xml   | CLAIMLOCK_INSECURE
          ENDPOINT=http://a.invalid CA_FILE=a INSECURE=false  | CLAIMLOCK_INSECURE
          ENDPOINT=http://[::1],http://a.invalid CA_FILE=a    | http://a.invalid is not encrypted
          ENDPOINT=http://a.invalid CLIENT_KEY_FILE=a         | CLAIMLOCK_INSECURE
          """)
  void rejectsInvalidVariables(String variables, String message) {
    String prefixed = "CLAIMLOCK_" + variables.replace(" ", " CLAIMLOCK_");
    var environment = Splitter.on(' ').withKeyValueSeparator('=').split(prefixed);
    assertThatIllegalArgumentException()
        .isThrownBy(() -> new Claimlock(Settings.from(environment)))
        .withMessageContaining(message);
  }

  private static Settings under(String variable, String value) {
    var settings = new Settings();
    settings.variables = Map.of(variable, value);
    return settings;
  }

  @Test
  void insecureAllowsPlaintext() {
    for (var settings :
        List.of(new Settings().insecure(true), under("CLAIMLOCK_INSECURE", "true"))) {
      new Claimlock(settings.endpoint("http://a.invalid").credential("a")).close();
    }
  }

  @Test
  void anIgnoredTenantIsRefused() {
    assertThatIllegalArgumentException()
        .isThrownBy(() -> new Claimlock(under("CLAIMLOCK_TENANT", "acme")))
        .withMessageContaining(".tenant(\"\")");
    new Claimlock(under("CLAIMLOCK_TENANT", "acme").tenant("")).close();
    new Claimlock(under("CLAIMLOCK_TENANT", "")).close();
  }

  @Test
  void aConnectionErrorNamesAnIgnoredVariable(@TempDir Path directory) throws IOException {
    var server = new TestServer(directory);
    server.close();
    var settings = under("CLAIMLOCK_CREDENTIAL", "s3cret").endpoint(server.endpoint());
    try (var client = new Claimlock(settings)) {
      assertThatThrownBy(() -> client.ping(Duration.ofSeconds(1)))
          .hasMessageContaining("ignores CLAIMLOCK_CREDENTIAL;")
          .hasMessageNotContaining("s3cret");
    }
  }

  @ParameterizedTest
  @CsvSource({"claimlock, RESPONSE_LOST", "proxy.example, UNAVAILABLE"})
  void onlyTheServerGivesAReason(String domain, CallException.Kind kind) {
    var info = ErrorInfo.newBuilder().setDomain(domain).setReason("RESPONSE_LOST").build();
    var status = Status.newBuilder().setCode(14).addDetails(Any.pack(info));
    var e = StatusProto.toStatusException(status.build());
    assertThat(CallException.from(e.getStatus(), e.getTrailers(), false).kind()).isEqualTo(kind);
  }

  @Test
  void errorsEscapeControlCharacters() {
    var loss = new LeaseLostException(LeaseLostException.Reason.FORCED, "é\n\033\u0085\u2028");
    assertThat(loss).hasMessageEndingWith("é\\u000a\\u001b\\u0085\\u2028");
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
