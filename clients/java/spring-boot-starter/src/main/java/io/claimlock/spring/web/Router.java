package io.claimlock.spring.web;

import com.google.common.collect.Iterables;
import jakarta.servlet.ServletContext;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import org.springframework.http.HttpMethod;
import org.springframework.web.context.support.WebApplicationContextUtils;
import org.springframework.web.cors.CorsConfiguration;
import org.springframework.web.cors.CorsConfigurationSource;
import org.springframework.web.cors.DefaultCorsProcessor;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.mvc.method.RequestMappingInfo;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerMapping;
import org.springframework.web.util.ServletRequestPathUtils;
import org.springframework.web.util.UrlPathHelper;
import org.springframework.web.util.pattern.PathPattern;

/** Applies Spring MVC's path and CORS settings in the filter, which runs before Spring MVC. */
final class Router {
  private final List<RequestMappingInfo> routes = new ArrayList<>();
  private final List<HandlerMapping> mappings = new ArrayList<>();

  Router(ServletContext servlets, List<PathPattern> paths) {
    var context = WebApplicationContextUtils.getWebApplicationContext(servlets);
    if (context == null) {
      return;
    }
    // The Ant matcher has no {*name}.
    String[] patterns =
        paths.stream().map(p -> p.toString().replaceFirst("\\{\\*.*", "**")).toArray(String[]::new);
    for (var mapping : context.getBeanProvider(RequestMappingHandlerMapping.class)) {
      routes.add(
          RequestMappingInfo.paths(patterns).options(mapping.getBuilderConfiguration()).build());
    }
    context.getBeanProvider(HandlerMapping.class).orderedStream().forEach(mappings::add);
  }

  /** Whether a controller with the filter's paths would match. The parsed path must be cached. */
  boolean matches(HttpServletRequest request) {
    Object cached = request.getAttribute(UrlPathHelper.PATH_ATTRIBUTE);
    UrlPathHelper.defaultInstance.resolveAndCacheLookupPath(request);
    try {
      return routes.stream()
          .anyMatch(
              route -> route.getActivePatternsCondition().getMatchingCondition(request) != null);
    } finally {
      request.setAttribute(UrlPathHelper.PATH_ATTRIBUTE, cached);
    }
  }

  /** Sets the headers for an allowed origin, and leaves rejecting any other to Spring MVC. */
  void addCorsHeaders(HttpServletRequest request, HttpServletResponse response) throws IOException {
    String origin = request.getHeader("Origin");
    var rules = origin == null ? null : corsRules(request);
    if (rules != null
        && rules.checkOrigin(origin) != null
        && rules.checkHttpMethod(HttpMethod.valueOf(request.getMethod())) != null) {
      new DefaultCorsProcessor().processRequest(rules, request, response);
    }
  }

  private CorsConfiguration corsRules(HttpServletRequest request) {
    var earlier = Collections.list(request.getAttributeNames());
    try {
      ServletRequestPathUtils.parseAndCache(request);
      for (HandlerMapping mapping : mappings) {
        var chain = mapping.getHandler(request);
        if (chain != null) {
          var sources = Iterables.filter(chain.getInterceptorList(), CorsConfigurationSource.class);
          return Iterables.getFirst(sources, _ -> null).getCorsConfiguration(request);
        }
      }
    } catch (Exception e) {
      // Spring MVC repeats the lookup and reports its failure, such as an unsupported media type.
    } finally {
      var added = Collections.list(request.getAttributeNames());
      // Other attributes may be request-scoped beans, which must stay.
      added.removeIf(
          name -> earlier.contains(name) || !name.startsWith("org.springframework.web."));
      added.forEach(request::removeAttribute);
    }
    return null;
  }
}
