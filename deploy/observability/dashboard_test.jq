# Turns the query of each single-value panel into a recording rule, for dashboard_test.yaml.
def require(condition; $message): if condition then . else error("\(.title): \($message)") end;

[
  .panels[]
  | select(.type != "row" and .type != "timeseries")
  | require(all(.targets[]; .instant and (.range | not)); "a range query shows its last value after the data has ended")
  | require(.fieldConfig.defaults.thresholds.steps[0].color == "red"; "Grafana shows 'No data' in the first threshold's colour")
  | .title as $panel
  | .targets[]
  | {
    record: "overview",
    labels: {panel: ($panel + if .refId == "A" then "" else " " + .legendFormat end)},
    expr: (.expr | gsub("\\$instance"; ".*") | gsub("\\$__rate_interval"; "1m"))
  }
]
| {groups: [{name: "overview", rules: .}]}
