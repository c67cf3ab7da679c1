//! Keeps secrets out of the URLs that are shown: in `tidings config show`, the status, errors and log lines.
//!
//! Such a URL is refused if it has a part that could hold a secret, so the code that shows it needs no care.

/// The characters that end a user and a password, or begin a query or a fragment.
const SECRET_MARKS: [char; 3] = ['@', '?', '#'];
/// The parameters that the client for RabbitMQ reads. None of them is a secret.
const AMQP_PARAMETERS: [&str; 5] =
    ["auth_mechanism", "channel_max", "connection_timeout", "frame_max", "heartbeat"];

/// Checks that no URL in a list with commas can hold a secret. The reason quotes nothing of the list.
pub(crate) fn check_no_secret(urls: &str) -> Result<(), String> {
    if urls.contains('@') {
        return Err("set user and password separately, so that they stay secret".to_owned());
    }
    for url in urls.split(',').map(str::trim).filter(|url| url.contains(SECRET_MARKS)) {
        if !url.starts_with("amqp://") && !url.starts_with("amqps://") {
            let reason = "must have no query or fragment, because it is shown; credentials have their own settings";
            return Err(reason.to_owned());
        }
        if !has_only_amqp_parameters(url) {
            return Err(format!("can have only the parameters {}", AMQP_PARAMETERS.join(", ")));
        }
    }
    Ok(())
}

/// How an error names a URL that is wrong.
pub(crate) fn quoted_url(url: &str) -> String {
    if url.contains(SECRET_MARKS) {
        "a value with a user, a query or a fragment".to_owned()
    } else {
        format!("{url:?}")
    }
}

fn has_only_amqp_parameters(url: &str) -> bool {
    let is_known =
        |pair: &str| pair.split_once('=').is_some_and(|(name, _)| AMQP_PARAMETERS.contains(&name));
    let Some((_, query)) = url.split_once('?') else { return false };
    !url.contains('#') && query.split('&').all(is_known)
}
