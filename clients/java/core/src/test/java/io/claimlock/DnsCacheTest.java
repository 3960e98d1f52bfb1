package io.claimlock;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import java.io.File;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.net.UnknownHostException;
import java.net.spi.InetAddressResolver;
import java.net.spi.InetAddressResolverProvider;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.stream.Stream;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** A holder keeps its lock when its connection breaks. It runs in a JVM with its own resolver. */
@Timeout(120)
class DnsCacheTest {
  private static final String HOST = "claimlock.test";
  private static final InetAddress NODE = InetAddress.ofLiteral("127.0.0.2");
  private static final InetAddress SERVER = InetAddress.ofLiteral("127.0.0.1");

  /** Knows only {@link #HOST}. Like any resolver, it is behind the JVM's cache. */
  public static class Resolver extends InetAddressResolverProvider implements InetAddressResolver {
    static volatile InetAddress address = NODE;
    static volatile boolean ignoresCase;

    @Override
    public InetAddressResolver get(Configuration configuration) {
      return this;
    }

    @Override
    public String name() {
      return "test";
    }

    @Override
    public Stream<InetAddress> lookupByName(String host, LookupPolicy policy)
        throws UnknownHostException {
      if (ignoresCase ? host.equalsIgnoreCase(HOST) : host.equals(HOST)) {
        return Stream.of(address);
      }
      throw new UnknownHostException(host);
    }

    @Override
    public String lookupByAddress(byte[] address) throws UnknownHostException {
      throw new UnknownHostException();
    }
  }

  /** Forwards connections from {@link #NODE} to the server. */
  private static final class Node {
    private final List<Socket> sockets = new CopyOnWriteArrayList<>();
    private final ServerSocket listener;

    Node(int port) throws IOException {
      listener = new ServerSocket(port, 0, NODE);
      inBackground(() -> {
        while (true) {
          Socket in = listener.accept();
          Socket out = new Socket(SERVER, port);
          sockets.addAll(List.of(in, out));
          inBackground(() -> in.getInputStream().transferTo(out.getOutputStream()));
          inBackground(() -> out.getInputStream().transferTo(in.getOutputStream()));
        }
      });
    }

    private static void inBackground(Callable<?> task) {
      Thread.startVirtualThread(new FutureTask<>(task));
    }

    void disconnect() throws IOException {
      for (Socket socket : sockets) {
        socket.close();
      }
    }
  }

  static class Holder {
    public static void main(String[] args) throws Exception {
      int port = Integer.parseInt(args[0]);
      Resolver.ignoresCase = Boolean.parseBoolean(args[1]);
      var node = new Node(port);
      var lease = Duration.ofSeconds(6);
      try (var client = new Claimlock(new Settings().endpoint("http://" + HOST + ":" + port));
          var lock = client.lock(LockOptions.resource("a").lease(lease))) {
        // A case-sensitive resolver cannot be bypassed, but must still let the client reconnect.
        if (Resolver.ignoresCase) {
          Resolver.address = SERVER;
          node.listener.close();
        }
        node.disconnect();
        Thread.sleep(lease.plusSeconds(1));
        lock.checkHeld();
        // The control: the application's own lookups are still cached.
        assertThat(InetAddress.getAllByName(HOST)).containsExactly(NODE);
      }
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {"true", "false"})
  void keepsALock(String ignoresCase, @TempDir Path directory) throws Exception {
    Path services = Files.createDirectories(directory.resolve("META-INF/services"));
    Files.writeString(
        services.resolve(InetAddressResolverProvider.class.getName()), Resolver.class.getName());
    String java = ProcessHandle.current().info().command().orElseThrow();
    String classes = directory + File.pathSeparator + System.getProperty("java.class.path");
    try (var server = new TestServer(directory)) {
      String port = Integer.toString(URI.create(server.endpoint()).getPort());
      var holder =
          new ProcessBuilder(java, "-cp", classes, Holder.class.getName(), port, ignoresCase)
              .redirectErrorStream(true)
              .start();
      String output = new String(holder.getInputStream().readAllBytes(), UTF_8);
      assertThat(holder.waitFor()).as(output).isZero();
    }
  }
}
