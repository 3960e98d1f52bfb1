package io.claimlock;

import io.grpc.ManagedChannelBuilder;
import java.math.BigDecimal;
import java.net.URI;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Connection settings. The client reads them once, when it is created. */
public final class Settings {
  private static final Pattern TIMEOUT = Pattern.compile("(\\d+(?:\\.\\d+)?)(ms|s|m)?");

  List<URI> endpoints = List.of(URI.create("http://127.0.0.1:7420"));
  String tenant = "";
  String credential;
  Path credentialFile;
  Path caFile;
  Path clientCertFile;
  Path clientKeyFile;
  Duration callTimeout = Duration.ofSeconds(10);
  boolean loadShedding = true;
  Consumer<ManagedChannelBuilder<?>> channelCustomizer = builder -> {};

  /** The defaults, regardless of the environment. */
  public Settings() {}

  /** The defaults, overridden by the {@code CLAIMLOCK_*} environment variables. */
  public static Settings fromEnvironment() {
    return from(System.getenv());
  }

  /** The defaults, overridden by the {@code CLAIMLOCK_*} entries of a map. */
  public static Settings from(Map<String, String> environment) {
    Function<String, Optional<String>> variable =
        name -> Optional.ofNullable(environment.get("CLAIMLOCK_" + name)).filter(v -> !v.isEmpty());
    var settings = new Settings();
    variable.apply("ENDPOINT").ifPresent(settings::endpoint);
    variable.apply("TENANT").ifPresent(settings::tenant);
    variable.apply("CALL_TIMEOUT").map(Settings::parseTimeout).ifPresent(settings::callTimeout);
    settings.credential = variable.apply("CREDENTIAL").orElse(null);
    settings.credentialFile = variable.apply("CREDENTIAL_FILE").map(Path::of).orElse(null);
    settings.caFile = variable.apply("CA_FILE").map(Path::of).orElse(null);
    settings.clientCertFile = variable.apply("CLIENT_CERT_FILE").map(Path::of).orElse(null);
    settings.clientKeyFile = variable.apply("CLIENT_KEY_FILE").map(Path::of).orElse(null);
    return settings;
  }

  /** {@code http://host:port}, {@code https://host:port}, or a comma-separated list of either. */
  public Settings endpoint(String urls) {
    List<URI> parsed = Arrays.stream(urls.split(",")).map(Settings::parseEndpoint).toList();
    if (parsed.stream().map(URI::getScheme).distinct().count() != 1) {
      throw new IllegalArgumentException("endpoints must all use the same scheme, got " + urls);
    }
    endpoints = parsed;
    return this;
  }

  /** The tenant that owns the keys and locks. Default: the credential's, or {@code default}. */
  public Settings tenant(String tenant) {
    this.tenant = tenant;
    return this;
  }

  /** A bearer token. Replaces {@link #credentialFile}. */
  public Settings credential(String token) {
    credential = token;
    credentialFile = null;
    return this;
  }

  /** A file with the bearer token, reloaded when it changes. Replaces {@link #credential}. */
  public Settings credentialFile(Path file) {
    credential = null;
    credentialFile = file;
    return this;
  }

  /** A PEM file of CA certificates to trust instead of the JVM's. */
  public Settings caFile(Path file) {
    caFile = file;
    return this;
  }

  /** The PEM certificate and PKCS #8 key for mutual TLS, reloaded when they change. */
  public Settings clientCertificate(Path certFile, Path keyFile) {
    clientCertFile = certFile;
    clientKeyFile = keyFile;
    return this;
  }

  /** The deadline of each call, including its retries and excluding its wait. Default: 10 s. */
  public Settings callTimeout(Duration timeout) {
    if (timeout.isNegative() || timeout.isZero()) {
      throw new IllegalArgumentException("call timeout must be positive, got " + timeout);
    }
    callTimeout = timeout;
    return this;
  }

  /** Whether to limit new claims and locks while the server is overloaded. Default: true. */
  public Settings loadShedding(boolean enabled) {
    loadShedding = enabled;
    return this;
  }

  /** Customizes every channel before it is built, for example with {@code GrpcOpenTelemetry}. */
  public Settings customizeChannel(Consumer<ManagedChannelBuilder<?>> customizer) {
    channelCustomizer = channelCustomizer.andThen(customizer);
    return this;
  }

  private static URI parseEndpoint(String url) {
    if (!url.strip().matches("https?://([\\w.-]+|\\[[\\p{XDigit}:.]+])(:\\d{1,5})?/?")) {
      throw new IllegalArgumentException(
          "invalid endpoint \"" + url + "\"; expected http://host:port or https://host:port");
    }
    return URI.create(url.strip());
  }

  private static Duration parseTimeout(String text) {
    Matcher match = TIMEOUT.matcher(text);
    if (!match.matches()) {
      throw new IllegalArgumentException(
          "invalid CLAIMLOCK_CALL_TIMEOUT \"" + text + "\"; expected seconds (2.5), 500ms or 10s");
    }
    long unit = "ms".equals(match.group(2)) ? 1 : "m".equals(match.group(2)) ? 60_000 : 1000;
    return Duration.ofMillis(
        new BigDecimal(match.group(1)).multiply(BigDecimal.valueOf(unit)).longValue());
  }
}
