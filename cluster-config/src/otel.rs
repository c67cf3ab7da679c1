//! The variables of OpenTelemetry that decide whether spans are exported. Its SDK reads all other variables.

/// The URL of the collector, from `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` or `OTEL_EXPORTER_OTLP_ENDPOINT`. `None` if
/// both are empty, or if `OTEL_SDK_DISABLED` is `true` or `OTEL_TRACES_EXPORTER` is `none`.
///
/// # Errors
/// A text that names the variable, if the URL or the protocol is not for OTLP over HTTP.
pub fn endpoint() -> Result<Option<String>, String> {
    endpoint_from(|name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned()))
}

fn endpoint_from(variable: impl Fn(&str) -> Option<String>) -> Result<Option<String>, String> {
    let is = |name, word| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    let setting = |suffix| {
        let names = ["OTLP_TRACES", "OTLP"].map(|scope| format!("OTEL_EXPORTER_{scope}_{suffix}"));
        names
            .into_iter()
            .find_map(|name| Some((variable(&name).filter(|it| !it.is_empty())?, name)))
    };
    let is_off = is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none");
    let Some((url, name)) = setting("ENDPOINT").filter(|_| !is_off) else { return Ok(None) };
    if !url.starts_with("http://") && !url.starts_with("https://") {
        return Err(format!("{name} must begin with http:// or https://"));
    }
    match setting("PROTOCOL") {
        Some((protocol, name)) if protocol != "http/protobuf" => Err(format!(
            "{name} is {protocol}; only http/protobuf is supported, usually at port 4318"
        )),
        _ => Ok(Some(url)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_exported_only_to_an_endpoint_for_http() {
        let with = |variables: &[(&str, &str)]| {
            endpoint_from(|name| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned()))
        };
        let url = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a");
        let of_traces = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
        let grpc = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
        assert_eq!(with(&[grpc]), Ok(None));
        assert_eq!(with(&[url, (of_traces, "")]), Ok(Some("http://a".to_owned())));
        assert_eq!(with(&[url, (of_traces, "https://b")]), Ok(Some("https://b".to_owned())));
        assert_eq!(with(&[url, ("OTEL_SDK_DISABLED", "TRUE")]), Ok(None));
        assert_eq!(with(&[url, ("OTEL_TRACES_EXPORTER", "none")]), Ok(None));
        assert!(with(&[url, grpc]).unwrap_err().starts_with("OTEL_EXPORTER_OTLP_PROTOCOL is grpc"));
        assert!(with(&[(of_traces, "a:4318")]).unwrap_err().starts_with(of_traces));
    }
}
