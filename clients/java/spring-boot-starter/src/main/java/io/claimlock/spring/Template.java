package io.claimlock.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.temporal.Temporal;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.regex.Pattern;
import org.apache.commons.logging.LogFactory;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.ParameterNameDiscoverer;
import org.springframework.expression.Expression;
import org.springframework.expression.ExpressionException;
import org.springframework.expression.ParserContext;
import org.springframework.expression.common.CompositeStringExpression;
import org.springframework.expression.spel.SpelNode;
import org.springframework.expression.spel.ast.Assign;
import org.springframework.expression.spel.ast.BeanReference;
import org.springframework.expression.spel.ast.CompoundExpression;
import org.springframework.expression.spel.ast.FunctionReference;
import org.springframework.expression.spel.ast.InlineMap;
import org.springframework.expression.spel.ast.MethodReference;
import org.springframework.expression.spel.ast.OpDec;
import org.springframework.expression.spel.ast.OpInc;
import org.springframework.expression.spel.ast.PropertyOrFieldReference;
import org.springframework.expression.spel.ast.TypeReference;
import org.springframework.expression.spel.ast.VariableReference;
import org.springframework.expression.spel.standard.SpelExpression;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** An annotation attribute with SpEL expressions, validated against the method's parameters. */
final class Template {
  enum Use {
    KEY,
    SCOPE,
    LOCK,
    PAYLOAD
  }

  private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();
  private static final List<Class<?>> IDS =
      List.of(
          CharSequence.class,
          UUID.class,
          Number.class,
          Enum.class,
          Temporal.class,
          Boolean.class,
          Character.class);
  private static final Pattern REFERENCE = Pattern.compile("[#{](\\w+)");
  private static final Pattern PATH = Pattern.compile("(\\w+)\\??\\.(\\w+).*");
  private static final Pattern BARE_EXPRESSION =
      Pattern.compile(
          "^#|^principal$|^T\\(|\\.\\w+\\(.*\\)|\\+ *#|(?<![\\w.])(authentication|principal)\\??\\."
              + "(name|principal|details|token\\w*|claims|attributes|sub|subject|email|user|user[nN]ame|id|\\w+Id)\\b");

  private final AnnotatedMethod owner;
  private final String label;
  private final Map<String, Class<?>> variables = new HashMap<>();
  private final List<Expression> parts;

  Template(AnnotatedMethod owner, Use use, String text) {
    this.owner = owner;
    label = "has the " + use.name().toLowerCase(Locale.ROOT) + " \"" + text + "\", which ";
    String[] names = NAMES.getParameterNames(owner.method);
    for (int i = 0; i < owner.method.getParameterCount(); i++) {
      for (String name : List.of("a" + i, "p" + i, names == null ? "p" + i : names[i])) {
        variables.put(name, owner.method.getParameterTypes()[i]);
      }
    }
    try {
      var parsed =
          new SpelExpressionParser().parseExpression(text, ParserContext.TEMPLATE_EXPRESSION);
      parts =
          parsed instanceof CompositeStringExpression composite
              ? List.of(composite.getExpressions())
              : text.isEmpty() ? List.of() : List.of(parsed);
      require(use == Use.SCOPE || !parts.isEmpty(), "is empty");
      require(use != Use.KEY || text.contains("#{"), "needs an expression in #{...}");
      require(use != Use.PAYLOAD || parsed instanceof SpelExpression, "must be one #{...}");
      for (Expression part : parts) {
        if (part instanceof SpelExpression expression) {
          Class<?> type = check(expression.getAST(), true);
          require(use == Use.PAYLOAD || !isFinal(type) || isId(type), "is an object, not an ID");
        } else {
          checkLiteral(part.getExpressionString(), use);
        }
      }
    } catch (ExpressionException e) {
      throw new IllegalStateException(owner + " " + label + "is invalid: " + e.getMessage(), e);
    }
  }

  static boolean isId(Class<?> type) {
    return IDS.stream().anyMatch(id -> ClassUtils.isAssignable(id, type));
  }

  Object evaluate(Object[] arguments) {
    return parts.get(0).getValue(context(arguments));
  }

  /** A null or empty value is an error, because calls would share it. */
  String expand(Object[] arguments) {
    var context = context(arguments);
    var text = new StringBuilder();
    for (Expression part : parts) {
      Object id = Objects.requireNonNullElse(part.getValue(context), "");
      // An object's string form can differ for each retry.
      require(isId(id.getClass()), "is an object, not an ID");
      String value = id instanceof Enum<?> constant ? constant.name() : id.toString();
      require(!value.isEmpty(), "has no value for " + part.getExpressionString());
      text.append(value);
    }
    return text.toString();
  }

  private MethodBasedEvaluationContext context(Object[] arguments) {
    return new MethodBasedEvaluationContext(new Caller(), owner.method, arguments, NAMES);
  }

  /** Written as for {@code @Cacheable} or {@code @PreAuthorize}, an expression is a constant. */
  private void checkLiteral(String text, Use use) {
    String problem = "looks like an expression; put it in #{...}, or a constant in #{'...'}";
    boolean isWhole = parts.size() == 1;
    var path = PATH.matcher(text);
    boolean isExpression =
        REFERENCE.matcher(text).results().anyMatch(name -> variables.containsKey(name.group(1)))
            || (isWhole && BARE_EXPRESSION.matcher(text).find());
    boolean isPath =
        isWhole
            && path.matches()
            && variables.containsKey(path.group(1))
            && property(variables.get(path.group(1)), path.group(2)) != null;
    // A lock may well be named after the property that it guards.
    require(!isExpression && !(isPath && use == Use.SCOPE), problem);
    if (isPath
        || text.contains("${")
        || (isWhole
            && (variables.containsKey(text) || text.matches("(authentication|principal)\\b.*")))) {
      LogFactory.getLog(Template.class).warn(owner + " " + label + problem);
    }
  }

  /** Returns the node's static type, or Object if that is unknown. */
  private Class<?> check(SpelNode node, boolean isOnRoot) {
    String source = node.toStringAST();
    require(
        !(node instanceof BeanReference || node instanceof FunctionReference),
        "cannot use the bean or function " + source + "; pass the value as an argument");
    require(
        !(node instanceof Assign || node instanceof OpInc || node instanceof OpDec),
        "must not change a value");
    if (node instanceof VariableReference && !source.equals("#this")) {
      require(
          variables.containsKey(source.substring(1)),
          "uses the unknown variable "
              + source
              + "; name a parameter, and compile with -parameters");
      return variables.get(source.substring(1));
    }
    if (isOnRoot && (node instanceof PropertyOrFieldReference || node instanceof MethodReference)) {
      require(
          Caller.HAS_SECURITY && source.matches("authentication|principal"),
          "uses the unknown name " + source + "; a parameter starts with #");
    } else if (node instanceof TypeReference) {
      new SpelExpressionParser().parseRaw(source).getValue();
    }
    boolean isChain = node instanceof CompoundExpression;
    Class<?> type = Object.class;
    for (int i = 0; i < node.getChildCount(); i++) {
      if (isChain && i > 0 && node.getChild(i) instanceof PropertyOrFieldReference step) {
        Class<?> found = property(type, step.getName());
        // A subclass may have the property.
        require(found != null || !isFinal(type), "uses the unknown property " + step.getName());
        type = found == null ? Object.class : found;
      } else {
        type =
            check(
                node.getChild(i), isOnRoot && !(isChain && i > 0) && !(node instanceof InlineMap));
      }
    }
    return isChain ? type : Object.class;
  }

  private static Class<?> property(Class<?> type, String name) {
    for (Method method : type.getMethods()) {
      if (method.getParameterCount() == 0
          && method.getName().matches("(?i)(get|is)?" + Pattern.quote(name))) {
        return method.getReturnType();
      }
    }
    Field field = ReflectionUtils.findField(type, name);
    return field == null ? null : field.getType();
  }

  /** SpEL gives arrays, classes and optionals properties that their types do not declare. */
  private static boolean isFinal(Class<?> type) {
    return Modifier.isFinal(type.getModifiers())
        && !type.isArray()
        && type != Class.class
        && type != Optional.class;
  }

  private void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalStateException(owner + " " + label + problem);
    }
  }
}
