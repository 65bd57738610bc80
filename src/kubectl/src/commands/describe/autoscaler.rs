//! The describer for HorizontalPodAutoscalers: metrics, status and scaling behavior.

use serde_json::Value;

use super::{conditions, head, items, labels_and_annotations, plain_text, str_or_empty, time};

const UNKNOWN: &str = "<unknown>";

pub(super) fn describe(object: &Value) -> String {
    let (spec, status) = (&object["spec"], &object["status"]);
    let target = &spec["scaleTargetRef"];
    let mut text = format!(
        "{}{}CreationTimestamp:\t{}\nReference:\t{}/{}\nMetrics:\t( current / target )\n",
        head(object),
        labels_and_annotations(object),
        time(&object["metadata"]["creationTimestamp"]),
        str_or_empty(&target["kind"]),
        str_or_empty(&target["name"]),
    );
    for (at, metric) in items(&spec["metrics"]).enumerate() {
        text.push_str(&format!("  {}\n", metric_line(metric, &status["currentMetrics"][at])));
    }
    let least = spec["minReplicas"].as_i64().map_or_else(|| "<unset>".to_owned(), |least| least.to_string());
    text.push_str(&format!("Min replicas:\t{least}\nMax replicas:\t{}\n", plain_text(&spec["maxReplicas"])));
    if spec["behavior"].is_object() {
        text.push_str("Behavior:\n");
        text.push_str(&scaling_rules("Scale Up", &spec["behavior"]["scaleUp"]));
        text.push_str(&scaling_rules("Scale Down", &spec["behavior"]["scaleDown"]));
    }
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    text.push_str(&format!(
        "{} pods:\t{} current / {} desired\n",
        str_or_empty(&target["kind"]),
        count("currentReplicas"),
        count("desiredReplicas")
    ));
    text + &conditions(status, &["type", "status", "reason", "message"])
}

/// Formats a metric's name, current value and target.
fn metric_line(metric: &Value, now: &Value) -> String {
    let kind = str_or_empty(&metric["type"]);
    let field = format!("{}{}", kind.get(..1).unwrap_or_default().to_lowercase(), kind.get(1..).unwrap_or_default());
    let (source, current) = (&metric[&field], &now[&field]["current"]);
    let target = &source["target"];
    let (name, is_average) = (str_or_empty(&source["metric"]["name"]), target["averageValue"].is_string());
    let way = if is_average { "(target average value)" } else { "(target value)" };
    let title = match kind {
        "Resource" => format!("resource {} on pods", str_or_empty(&source["name"])),
        "ContainerResource" => {
            format!(
                "resource {} of container \"{}\" on pods",
                str_or_empty(&source["name"]),
                str_or_empty(&source["container"])
            )
        }
        "Pods" => format!("\"{name}\" on pods"),
        "Object" => {
            let of = &source["describedObject"];
            format!("\"{name}\" on {}/{} {way}", str_or_empty(&of["kind"]), str_or_empty(&of["name"]))
        }
        _ => format!("\"{name}\" {way}"),
    };
    if let Some(wanted) = target["averageUtilization"].as_i64() {
        let now = current["averageUtilization"].as_i64();
        let now =
            now.map_or_else(|| UNKNOWN.to_owned(), |now| format!("{now}% ({})", plain_text(&current["averageValue"])));
        return format!("{title}  (as a percentage of request):\t{now} / {wanted}%");
    }
    let value = if is_average { "averageValue" } else { "value" };
    format!("{title}:\t{} / {}", current[value].as_str().unwrap_or(UNKNOWN), plain_text(&target[value]))
}

fn scaling_rules(direction: &str, rules: &Value) -> String {
    let mut text = format!("  {direction}:\n");
    if let Some(window) = rules["stabilizationWindowSeconds"].as_i64() {
        text.push_str(&format!("    Stabilization Window: {window} seconds\n"));
    }
    for (at, policy) in items(&rules["policies"]).enumerate() {
        if at == 0 {
            let chosen = rules["selectPolicy"].as_str().unwrap_or("Max");
            text.push_str(&format!("    Select Policy: {chosen}\n    Policies:\n"));
        }
        text.push_str(&format!(
            "      - Type: {}\tValue: {}\tPeriod: {} seconds\n",
            str_or_empty(&policy["type"]),
            plain_text(&policy["value"]),
            plain_text(&policy["periodSeconds"])
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn shows_current_and_target_of_each_metric() {
        let share = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 80}}});
        let now = json!({"resource": {"current": {"averageUtilization": 2, "averageValue": "1m"}}});
        let title = "resource cpu on pods  (as a percentage of request)";
        assert_eq!(metric_line(&share, &now), format!("{title}:\t2% (1m) / 80%"));
        assert_eq!(metric_line(&share, &Value::Null), format!("{title}:\t<unknown> / 80%"));
        let of = json!({"kind": "Service", "name": "web"});
        let object = json!({"type": "Object", "object": {"metric": {"name": "reqs"}, "describedObject": of, "target": {"value": "10"}}});
        let now = json!({"object": {"current": {"value": "7"}}});
        assert_eq!(metric_line(&object, &now), "\"reqs\" on Service/web (target value):\t7 / 10");
        let queue =
            json!({"type": "External", "external": {"metric": {"name": "q"}, "target": {"averageValue": "10"}}});
        assert_eq!(metric_line(&queue, &Value::Null), "\"q\" (target average value):\t<unknown> / 10");
    }
}
