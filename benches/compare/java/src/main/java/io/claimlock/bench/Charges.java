package io.claimlock.bench;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.http.HttpStatus;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;

/** The measured application. It prints its port, and runs until stdin is closed. */
@SpringBootApplication(proxyBeanMethods = false)
@RestController
public class Charges {
  record Charge(int amount, String currency) {}

  private final ObjectMapper json = new ObjectMapper();

  /** Returns bytes, so that every variant responds with a length and in one packet. */
  @PostMapping(path = "/charges", produces = "application/json")
  @ResponseStatus(HttpStatus.CREATED)
  byte[] create(@RequestBody Charge charge) throws JsonProcessingException {
    return json.writeValueAsBytes(charge);
  }

  public static void main(String[] args) throws IOException {
    var application = new SpringApplication(Charges.class);
    Map<String, Object> properties = new HashMap<>();
    properties.put("server.address", "127.0.0.1");
    properties.put("server.port", 0);
    properties.put("server.tomcat.max-keep-alive-requests", -1);
    properties.put("server.tomcat.keep-alive-timeout", -1);
    properties.put("spring.main.banner-mode", "off");
    properties.put("logging.level.root", "off");
    if (args[0].equals("claimlock")) {
      properties.put("claimlock.endpoint", args[1]);
      properties.put("claimlock.http.paths", "/charges");
      properties.put("claimlock.http.shared", true);
      properties.put("claimlock.http.on-lease-over", "take-over");
    } else if (args[0].equals("redis")) {
      application.addInitializers((GenericApplicationContext context) ->
          context.registerBean(RedisFilter.class, () -> new RedisFilter(args[2])));
    }
    application.setDefaultProperties(properties);
    try (var context = application.run()) {
      System.out.println(context.getEnvironment().getProperty("local.server.port"));
      System.in.readAllBytes();
    }
  }
}
