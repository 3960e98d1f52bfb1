package io.claimlock.conformance;

import io.claimlock.Claimlock;
import io.claimlock.OnLeaseOver;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.math.BigInteger;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.boot.web.servlet.ServletContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/** The order service of the http suite. */
@SpringBootApplication(proxyBeanMethods = false)
public class Orders implements WebMvcConfigurer, HandlerInterceptor {
  public static void main(String[] args) {
    var context = start(System.getenv().getOrDefault("PORT", "0"));
    System.out.println("listening on " + urlOf(context));
  }

  static ConfigurableApplicationContext start(String port, String... args) {
    var application = new SpringApplication(Orders.class);
    application.setDefaultProperties(Map.of("server.port", port));
    return application.run(args);
  }

  static String urlOf(ConfigurableApplicationContext context) {
    return "http://127.0.0.1:" + context.getEnvironment().getProperty("local.server.port");
  }

  static Object user(HttpServletRequest request) {
    String user = request.getHeader("X-User");
    return user == null ? "anonymous" : user.matches("\\d+") ? new BigInteger(user) : user;
  }

  @Bean
  FilterRegistrationBean<Filter> authentication() {
    Filter filter =
        (request, response, chain) -> {
          if (((HttpServletRequest) request).getHeader("X-User") == null) {
            ((HttpServletResponse) response).sendError(401);
          } else {
            chain.doFilter(request, response);
          }
        };
    var registration = new FilterRegistrationBean<>(filter);
    registration.addUrlPatterns("/orders/private");
    registration.setOrder(-100);
    return registration;
  }

  @Override
  public void addInterceptors(InterceptorRegistry registry) {
    registry.addInterceptor(this);
  }

  /** The rate limiter. */
  @Override
  public boolean preHandle(
      HttpServletRequest request, HttpServletResponse response, Object handler) {
    int status = request.getIntHeader("X-Limit");
    if (status > 0) {
      response.setStatus(status);
    }
    return status < 0;
  }

  /** One filter per set of options, in this order. */
  @Bean
  ServletContextInitializer idempotency(Claimlock client, OrderController orders) {
    var routes = new Routes(orders);
    List<IdempotencyOptions> all =
        List.of(
            routes.takeOver(
                "/orders",
                "/orders/",
                "/orders/moved",
                "/orders/private",
                "/orders/nested",
                "/orders/patch",
                "/orders/any",
                "/orders/timed",
                "/orders/cors",
                "/orders/{n:\\d+}"),
            routes.options(OnLeaseOver.MARK_UNCERTAIN, "/orders/uncertain", "/orders/nested"),
            routes.takeOver("/orders/marked").methods("PUT", "DELETE"),
            routes.takeOver("/orders/optional").keyRequired(false),
            routes.takeOver("/orders/waiting").claim(c -> c.maxWait(Duration.ofSeconds(5))),
            routes.takeOver("/orders/open").failOpen(true),
            routes.takeOver("/orders/reference").reference(orders::storeAs, orders::restore),
            routes.takeOver("/orders/keep-errors").storedStatuses(status -> true),
            routes.takeOver("/orders/drop-4xx").storedStatuses(status -> status < 300),
            routes.takeOver("/orders/brief").responseRetention(Duration.ofSeconds(1)),
            routes
                .takeOver("/orders/shaped")
                .problemBody(problem -> "{\"error\":{\"code\":\"" + problem.kind() + "\"}}"));
    return context -> {
      for (IdempotencyOptions options : all) {
        var registration = IdempotencyFilter.registration(client, options);
        registration.setName("idempotency-" + all.indexOf(options));
        registration.onStartup(context);
      }
      context.addFilter("slash", redirect(307)).addMappingForUrlPatterns(null, true, "/orders/");
      context
          .addFilter("moved", redirect(308))
          .addMappingForUrlPatterns(null, true, "/orders/moved");
    };
  }

  private static Filter redirect(int status) {
    return (request, response, chain) -> {
      ((HttpServletResponse) response).setStatus(status);
      ((HttpServletResponse) response).setHeader("Location", "/orders");
    };
  }

  private record Routes(OrderController orders) {
    IdempotencyOptions takeOver(String... paths) {
      return options(OnLeaseOver.TAKE_OVER, paths);
    }

    IdempotencyOptions options(OnLeaseOver policy, String... paths) {
      return new IdempotencyOptions(policy)
          .paths(paths)
          .scope(Orders::user)
          .claim(claim -> claim.lease(Duration.ofSeconds(3)))
          .listener(orders::count);
    }
  }
}
