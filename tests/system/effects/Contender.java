import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import io.claimlock.ClaimOptions;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.LeaseLostException;
import io.claimlock.LockOptions;
import io.claimlock.OnLeaseOver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.Executors;
import java.util.concurrent.locks.LockSupport;

/** Like contender.py. It has no tracing code: the agent creates each request's span. */
public final class Contender {
  private static final Claimlock CLIENT = new Claimlock();
  private static final Duration WAIT = Duration.ofMinutes(1);

  public static void main(String[] args) throws IOException {
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    server.createContext("/", Contender::handle);
    server.setExecutor(Executors.newCachedThreadPool());
    server.start();
    System.out.println("listening on http://127.0.0.1:" + server.getAddress().getPort());
  }

  private static void handle(HttpExchange exchange) throws IOException {
    String name = exchange.getRequestURI().getPath().substring(1);
    int status = 200;
    try {
      if (name.startsWith("claim")) {
        var key = ClaimOptions.key(name).onLeaseOver(OnLeaseOver.TAKE_OVER).maxWait(WAIT);
        CLIENT.idempotent(key, Codec.TEXT, claim -> work(name));
      } else {
        CLIENT.withLock(LockOptions.resource(name).maxWait(WAIT), lock -> work(name));
      }
    } catch (LeaseLostException e) {
      status = 409;
    } catch (RuntimeException e) {
      // The HTTP server would only close the connection.
      e.printStackTrace();
      throw e;
    }
    exchange.sendResponseHeaders(status, -1);
    exchange.close();
  }

  private static String work(String name) {
    while (Files.exists(Path.of(System.getenv("GATES"), name))) {
      LockSupport.parkNanos(50_000_000);
    }
    return "done";
  }
}
