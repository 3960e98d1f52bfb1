package io.claimlock;

import io.grpc.ManagedChannelBuilder;
import java.math.BigDecimal;
import java.net.InetAddress;
import java.net.URI;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Connection settings. The client reads them once, when it is created. */
public final class Settings {
  private static final Pattern TIMEOUT = Pattern.compile("(\\d+(?:\\.\\d+)?)(ms|s|m)?");

  List<URI> endpoints = List.of(URI.create("http://127.0.0.1:7420"));

  /** Null unless it is configured. */
  String tenant;

  String credential;
  Path credentialFile;
  Path caFile;
  Path clientCertFile;
  Path clientKeyFile;
  Duration callTimeout = Duration.ofSeconds(10);
  boolean loadShedding = true;
  boolean insecure;
  Consumer<ManagedChannelBuilder<?>> channelCustomizer = builder -> {};

  /** The process's variables, which the client checks these settings against. */
  Map<String, String> variables = System.getenv();

  /** The defaults. If {@code CLAIMLOCK_TENANT} is set, the client also requires {@link #tenant}. */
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
    settings.tenant = environment.get("CLAIMLOCK_TENANT");
    settings.insecure = isInsecure(environment);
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
    List<URI> parsed = Arrays.stream(urls.split(",")).map(url -> parseEndpoint(url, urls)).toList();
    if (parsed.stream().map(URI::getScheme).distinct().count() != 1) {
      throw new IllegalArgumentException("endpoints must all use the same scheme, got " + urls);
    }
    endpoints = parsed;
    return this;
  }

  /** The tenant that owns the keys and locks. If empty: the credential's, or {@code default}. */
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

  /**
   * Allows a credential or TLS files with an {@code http://} endpoint that is not loopback, as in a
   * mesh that encrypts the traffic. {@code CLAIMLOCK_INSECURE=true} also allows that.
   */
  public Settings insecure(boolean allowed) {
    insecure = allowed;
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

  void validate() {
    if (tenant == null && !variables.getOrDefault("CLAIMLOCK_TENANT", "").isEmpty()) {
      throw new IllegalArgumentException(
          "CLAIMLOCK_TENANT is set, but these settings ignore it, so this client would not share"
              + " keys and locks with those that read it; add .tenant(\"\") to keep its tenant and"
              + " stored keys, or .tenant(System.getenv(\"CLAIMLOCK_TENANT\")) to adopt the variable");
    }
    boolean needsTls =
        Stream.of(credential, credentialFile, caFile, clientCertFile, clientKeyFile)
            .anyMatch(Objects::nonNull);
    if (!needsTls || insecure || isInsecure(variables)) {
      return;
    }
    for (URI endpoint : endpoints) {
      if (endpoint.getScheme().equals("http") && !isLocal(endpoint.getHost())) {
        throw new IllegalArgumentException(
            "a credential or TLS file is set, but "
                + endpoint
                + " is not encrypted and not a loopback address; use https://, or set"
                + " .insecure(true) or CLAIMLOCK_INSECURE=true if the network protects the traffic");
      }
    }
  }

  /** The credential and TLS variables that are set, but differ from these settings. */
  List<String> ignoredVariables() {
    var ignored = new ArrayList<String>();
    BiConsumer<String, Object> check =
        (name, used) -> {
          String value = variables.getOrDefault(name, "");
          if (!value.isEmpty() && !(used instanceof Path ? Path.of(value) : value).equals(used)) {
            ignored.add(name);
          }
        };
    check.accept("CLAIMLOCK_CREDENTIAL", credential);
    check.accept("CLAIMLOCK_CREDENTIAL_FILE", credentialFile);
    check.accept("CLAIMLOCK_CA_FILE", caFile);
    check.accept("CLAIMLOCK_CLIENT_CERT_FILE", clientCertFile);
    check.accept("CLAIMLOCK_CLIENT_KEY_FILE", clientKeyFile);
    return ignored;
  }

  private static boolean isInsecure(Map<String, String> environment) {
    String value = environment.get("CLAIMLOCK_INSECURE");
    return value != null && value.matches("(?i)true|1|yes|on");
  }

  /** The host is null if {@link URI} cannot parse it, as with an underscore. */
  private static boolean isLocal(String host) {
    if (host == null) {
      return false;
    }
    try {
      InetAddress address = InetAddress.ofLiteral(host);
      return address.isLoopbackAddress() || address.isAnyLocalAddress();
    } catch (IllegalArgumentException e) {
      return host.equalsIgnoreCase("localhost");
    }
  }

  private static URI parseEndpoint(String url, String list) {
    if (!url.strip().matches("https?://([\\w.-]+|\\[[\\p{XDigit}:.]+])(:\\d{1,5})?/?")) {
      // A password may contain a comma, so hide all of the list up to its last "@".
      String shown = list.contains("@") ? "***" + list.substring(list.lastIndexOf('@')) : url;
      throw new IllegalArgumentException(
          "invalid endpoint \"" + shown + "\"; expected http://host:port or https://host:port");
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
