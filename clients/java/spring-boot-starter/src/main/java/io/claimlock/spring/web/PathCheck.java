package io.claimlock.spring.web;

import io.claimlock.OnLeaseOver;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.util.Assert;
import org.springframework.web.context.WebApplicationContext;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.function.support.RouterFunctionMapping;
import org.springframework.web.servlet.handler.AbstractUrlHandlerMapping;
import org.springframework.web.servlet.mvc.method.RequestMappingInfoHandlerMapping;
import org.springframework.web.servlet.resource.ResourceHttpRequestHandler;

/** Stops an application whose filter beans have paths that can protect nothing. */
@AutoConfiguration
@ConditionalOnClass(DispatcherServlet.class)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
class PathCheck implements SmartInitializingSingleton {
  /** A route without methods accepts all. */
  private record Route(String pattern, List<String> methods) {
    boolean accepts(IdempotencyOptions filter) {
      return methods.isEmpty() || methods.stream().anyMatch(name -> filter.appliesTo(name, true));
    }
  }

  private final WebApplicationContext context;
  private final List<IdempotencyOptions> filters = new ArrayList<>();
  private final List<String> servletPaths = new ArrayList<>(List.of(""));
  private final List<Route> routes = new ArrayList<>();
  private boolean hasUnknownRoutes;

  /** Router functions expose their patterns only as text. */
  private String routers = "";

  PathCheck(WebApplicationContext context) {
    this.context = context;
  }

  @Override
  public void afterSingletonsInstantiated() {
    for (var registration : context.getBeansOfType(FilterRegistrationBean.class).values()) {
      if (registration.isEnabled()
          && registration.getFilter() instanceof IdempotencyFilter filter) {
        filters.add(filter.options);
      }
    }
    if (!filters.isEmpty()) {
      addServlets();
      context.getBeansOfType(HandlerMapping.class).values().forEach(this::addRoutes);
      filters.forEach(filter -> filter.paths.forEach(path -> check(filter, path.toString())));
    } else if (!context.getEnvironment().containsProperty("claimlock.http.paths")) {
      var options = new IdempotencyOptions(OnLeaseOver.TAKE_OVER);
      context
          .getBeanProvider(IdempotencyOptions.Customizer.class)
          .forEach(c -> c.customize(options));
      Assert.state(
          options.paths.isEmpty(),
          "a customizer cannot turn the filter on; set claimlock.http.paths");
    }
  }

  private void check(IdempotencyOptions filter, String path) {
    if (matching(path).stream().anyMatch(this::isProtected)) {
      return;
    }
    String problem =
        "the idempotency path "
            + path
            + " matches no route for "
            + Objects.toString(filter.methods, "writes");
    String prefix = context.getServletContext().getContextPath();
    if (hasContextPath(path)) {
      List<Route> meant = matching(path.substring(prefix.length()));
      boolean isHarmless =
          routers.contains(prefix)
              || (hasUnknownRoutes && meant.stream().allMatch(r -> r.methods.isEmpty()))
              || meant.stream().anyMatch(this::isProtected);
      Assert.state(isHarmless, problem + "; remove the context path " + prefix + " from it");
    }
    if (!hasUnknownRoutes && routers.isEmpty()) {
      Assert.state(
          matching(path).stream()
              .allMatch(r -> Collections.disjoint(r.methods, List.of("PUT", "DELETE"))),
          problem + "; add PUT or DELETE to claimlock.http.methods or IdempotencyOptions.methods");
      // The controller may belong to another profile, so refuse only if a route has a similar name.
      String stem = path.replaceFirst(".*/(\\w{1,4}).*", "/$1");
      Assert.state(
          routes.stream().anyMatch(this::isProtected)
              || routes.stream().noneMatch(r -> r.accepts(filter) && r.pattern.contains(stem)),
          problem + "; correct or remove it");
    }
    System.getLogger("io.claimlock").log(Level.WARNING, problem + " in any controller or servlet");
  }

  private boolean isProtected(Route route) {
    return filters.stream()
        .filter(route::accepts)
        .anyMatch(f ->
            f.paths.isEmpty()
                || f.paths.stream().anyMatch(p -> overlap(p.toString(), route.pattern)));
  }

  private boolean hasContextPath(String path) {
    String prefix = context.getServletContext().getContextPath();
    return !prefix.isEmpty() && (path + "/").startsWith(prefix + "/");
  }

  private List<Route> matching(String path) {
    return routes.stream().filter(route -> overlap(path, route.pattern)).toList();
  }

  private void addServlets() {
    var servlets = context.getServletContext().getServletRegistrations();
    // A mock servlet context lists none.
    hasUnknownRoutes = !servlets.containsKey("dispatcherServlet");
    for (var servlet : servlets.values()) {
      for (String mapping : servlet.getMappings()) {
        if (servlet.getName().equals("dispatcherServlet")) {
          servletPaths.add(mapping.replaceFirst("/\\*?$", ""));
        } else if (mapping.matches("/.+")) {
          routes.add(new Route(mapping.replace("*", "**"), List.of()));
          hasUnknownRoutes |= mapping.equals("/*");
        } else {
          hasUnknownRoutes = true;
        }
      }
    }
  }

  private void addRoutes(HandlerMapping mapping) {
    switch (mapping) {
      case RequestMappingInfoHandlerMapping annotated -> {
        for (var info : annotated.getHandlerMethods().keySet()) {
          var methods = info.getMethodsCondition().getMethods().stream().map(Enum::name).toList();
          info.getPatternValues().forEach(pattern -> addRoute(pattern, methods));
        }
      }
      case AbstractUrlHandlerMapping urls -> {
        hasUnknownRoutes |= urls.getDefaultHandler() != null;
        for (var entry : urls.getHandlerMap().entrySet()) {
          if (!(entry.getValue() instanceof ResourceHttpRequestHandler)) {
            addRoute(entry.getKey(), List.of());
          }
        }
      }
      case RouterFunctionMapping functions ->
          routers += functions.getRouterFunction() == null ? "" : functions.getRouterFunction();
      default -> hasUnknownRoutes = true;
    }
  }

  private void addRoute(String pattern, List<String> methods) {
    servletPaths.forEach(prefix -> routes.add(new Route(prefix + pattern, methods)));
  }

  /** Whether a path may match both patterns. Wildcards match anything but the context path. */
  private boolean overlap(String one, String other) {
    if (hasContextPath(one) && !hasContextPath(other)) {
      return false;
    }
    String[] a = one.split("/", -1);
    String[] b = other.split("/", -1);
    for (int i = 0; i < Math.max(a.length, b.length); i++) {
      String both = (i < a.length ? a[i] : "") + "/" + (i < b.length ? b[i] : "");
      if (both.contains("**") || both.contains("{*")) {
        return true;
      }
      if (i == a.length || i == b.length || !(a[i].equals(b[i]) || both.matches(".*[*?{].*"))) {
        return false;
      }
    }
    return true;
  }
}
