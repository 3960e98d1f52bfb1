package io.claimlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A real server for tests, on free loopback ports. Runs {@code CLAIMLOCK_BIN}, or else {@code
 * claimlock} from the path.
 */
public final class TestServer implements AutoCloseable {
  private final Path directory;
  private final List<String> flags;
  // Outlives close(), after which start() may follow. Garbage collection closes it.
  private final Socket reservation = new Socket();
  private String address = "127.0.0.1:0";
  private volatile Process process;

  /**
   * Starts a server with temporary data. When the JVM exits, it is stopped and the data deleted.
   */
  public static TestServer throwaway(String... flags) {
    try {
      var server = new TestServer(Files.createTempDirectory("claimlock-"), flags);
      Runtime.getRuntime().addShutdownHook(new Thread(server::discard));
      return server;
    } catch (IOException e) {
      throw new UncheckedIOException("cannot start claimlock from CLAIMLOCK_BIN or the PATH", e);
    }
  }

  public TestServer(Path directory, String... flags) throws IOException {
    this.directory = directory;
    this.flags = List.of(flags);
    reservePort();
    start();
  }

  /**
   * Binds a port without listening, so that the kernel assigns it to nobody else while the server
   * is down. Only Linux lets the server listen on such a port.
   */
  private void reservePort() throws IOException {
    if (System.getProperty("os.name").equals("Linux")) {
      reservation.setReuseAddress(true);
      reservation.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
      address = "127.0.0.1:" + reservation.getLocalPort();
    }
  }

  public String endpoint() {
    return "http://" + address;
  }

  public Settings settings() {
    return new Settings().endpoint(endpoint()).tenant("");
  }

  /** Returns the server's log, across restarts. */
  public String log() {
    try {
      return new String(Files.readAllBytes(directory.resolve("log")), UTF_8);
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** Starts the server, with the same port and data as before. */
  public void start() throws IOException {
    var command = command("serve", "--grpc-addr", address, "--http-addr", "127.0.0.1:0");
    command.command().addAll(List.of("--data-dir", directory.resolve("data").toString()));
    command.command().addAll(List.of("--store-timeout", "5s"));
    command.command().addAll(flags);
    // Standard input is a pipe, which closes even if this JVM is killed.
    command.environment().put("CLAIMLOCK_EXIT_ON_STDIN_CLOSE", "true");
    // A test may flush the store. A flag overrides the variable.
    command.environment().put("CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS", "false");
    command.environment().put("CLAIMLOCK_EMBEDDED_FSYNC", "everysec");
    process = command.redirectError(Redirect.appendTo(directory.resolve("log").toFile())).start();
    Matcher line = Pattern.compile("gRPC on (\\S+)").matcher(firstLine(process));
    if (!line.find()) {
      throw new IOException("claimlock did not start: " + log());
    }
    address = line.group(1);
  }

  /** Runs a command of the CLI, and returns its first line. */
  public static String cli(String... arguments) throws IOException {
    Process cli = command(arguments).start();
    String line = firstLine(cli);
    cli.onExit().join();
    return line;
  }

  /** Sends a signal such as STOP or CONT. */
  public void signal(String name) throws IOException {
    new ProcessBuilder("sh", "-c", "kill -" + name + " " + process.pid()).start().onExit().join();
  }

  @Override
  public void close() {
    process.destroy();
    process.onExit().join();
  }

  private void discard() {
    close();
    try (var files = Files.walk(directory)) {
      files.sorted(Comparator.reverseOrder()).forEach(file -> file.toFile().delete());
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private static ProcessBuilder command(String... arguments) {
    String binary = System.getenv("CLAIMLOCK_BIN");
    List<String> words = new ArrayList<>(List.of(arguments));
    words.add(0, Objects.requireNonNullElse(binary, "claimlock"));
    var builder = new ProcessBuilder(words);
    builder.environment().keySet().removeIf(name -> name.startsWith("CLAIMLOCK_"));
    return builder;
  }

  private static String firstLine(Process process) throws IOException {
    var watchdog =
        CompletableFuture.runAsync(
            process::destroyForcibly, CompletableFuture.delayedExecutor(60, TimeUnit.SECONDS));
    try {
      return Objects.toString(process.inputReader(UTF_8).readLine(), "");
    } finally {
      watchdog.cancel(false);
    }
  }
}
