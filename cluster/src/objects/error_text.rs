//! Formats errors for operators.

use std::error::Error;

/// An error with its causes, outermost first, joined by `: `. A cause is omitted if the text
/// already ends with it.
pub fn chain_text(error: &(dyn Error + 'static)) -> String {
    join_causes(error, |text, cause| text.ends_with(cause))
}

/// Like [`chain_text`], but omits a cause that appears anywhere in the text. Connection errors
/// quote their cause and then add a hint.
pub fn connection_error_text(error: &(dyn Error + 'static)) -> String {
    join_causes(error, |text, cause| text.contains(cause))
}

fn join_causes(error: &(dyn Error + 'static), is_shown: fn(&str, &str) -> bool) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&error| error.source()) {
        let cause = cause.to_string();
        if !is_shown(&text, &cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Failure(&'static str, #[source] Option<Box<dyn Error>>);

    #[test]
    fn a_cause_is_not_repeated() {
        let error = |text| Failure(text, Some(Box::new(Failure("refused", None))));
        assert_eq!(chain_text(&error("no route")), "no route: refused");
        assert_eq!(chain_text(&error("dial: refused")), "dial: refused");
        let hinted = error("refused; retry");
        assert_eq!(chain_text(&hinted), "refused; retry: refused");
        assert_eq!(connection_error_text(&hinted), "refused; retry");
    }
}
