//! Parses a registry's authentication challenge from the `WWW-Authenticate` header (RFC 9110),
//! including the parameters of the Distribution token protocol.

use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};

/// The authentication that a registry requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    /// A username and password in each request.
    Basic,
    /// A token from the token server at `realm`.
    Bearer {
        /// URL of the token server.
        realm: String,
        /// The service that the token is for.
        service: String,
    },
}

impl Challenge {
    /// Picks a supported challenge from the headers, preferring bearer tokens.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Challenge> {
        let texts = headers.get_all(WWW_AUTHENTICATE).iter();
        let challenges = texts.filter_map(|value| value.to_str().ok());
        let mut challenges: Vec<Challenge> = challenges.flat_map(parse).collect();
        let bearer = challenges
            .iter()
            .position(|challenge| *challenge != Challenge::Basic);
        (!challenges.is_empty()).then(|| challenges.swap_remove(bearer.unwrap_or(0)))
    }
}

/// Parses the supported challenges in one header value.
fn parse(text: &str) -> Vec<Challenge> {
    let mut found = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (scheme, after) = word(rest);
        if scheme.is_empty() {
            break;
        }
        let (parameters, after) = parameters(after);
        let parameter = |name: &str| {
            let mut all = parameters.iter();
            let found = all.find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map_or_else(String::new, |(_, value)| value.clone())
        };
        if scheme.eq_ignore_ascii_case("basic") {
            found.push(Challenge::Basic);
        } else if scheme.eq_ignore_ascii_case("bearer") {
            found.push(Challenge::Bearer {
                realm: parameter("realm"),
                service: parameter("service"),
            });
        }
        rest = after;
    }
    found
}

/// Parses `name=value, name="value", …` up to the next scheme or the end of the text.
fn parameters(text: &str) -> (Vec<(&str, String)>, &str) {
    let mut found = Vec::new();
    let mut rest = text.trim_start_matches([' ', '\t', ',']);
    loop {
        let (name, after) = word(rest);
        let Some(value) = after.trim_start().strip_prefix('=') else {
            return (found, rest);
        };
        if name.is_empty() {
            return (found, "");
        }
        let (value, after) = parse_param_value(value.trim_start());
        found.push((name, value));
        rest = after.trim_start_matches([' ', '\t', ',']);
    }
}

fn word(text: &str) -> (&str, &str) {
    let end = text.find([' ', '\t', ',', '=', '"']);
    text.split_at(end.unwrap_or(text.len()))
}

/// Parses a quoted string or a bare word. Returns the value and the remaining text.
fn parse_param_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find([' ', '\t', ',']).unwrap_or(text.len());
        return (text[..end].to_owned(), &text[end..]);
    };
    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return (value, &quoted[at + 1..]),
            '\\' => value.extend(chars.next().map(|(_, escaped)| escaped)),
            other => value.push(other),
        }
    }
    (value, "")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bearer(realm: &str, service: &str) -> Challenge {
        Challenge::Bearer {
            realm: realm.to_owned(),
            service: service.to_owned(),
        }
    }

    #[test]
    fn what_is_not_understood_is_left_out() {
        for text in ["", " ", "=", ",", "\"", "Digest realm=\"x\"", "realm=\"x\""] {
            assert_eq!(parse(text), [], "{text}");
        }
    }

    #[test]
    fn challenges_are_read_as_registries_write_them() {
        for (text, expected) in [
            ("Basic realm=\"Registry Realm\"", vec![Challenge::Basic]),
            ("basic", vec![Challenge::Basic]),
            (
                "Bearer realm=\"https://auth.example/token\",service=\"r.example\",scope=\"a:b,c\"",
                vec![bearer("https://auth.example/token", "r.example")],
            ),
            (
                "bearer service=s , realm = \"a\\\"b\"",
                vec![bearer("a\"b", "s")],
            ),
            (
                "Basic realm=\"x, y\", Bearer realm=\"t\"",
                vec![Challenge::Basic, bearer("t", "")],
            ),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[test]
    fn a_token_is_preferred() {
        let mut headers = HeaderMap::new();
        headers.append(WWW_AUTHENTICATE, "Basic realm=x".parse().unwrap());
        headers.append(WWW_AUTHENTICATE, "Bearer realm=t".parse().unwrap());
        assert_eq!(Challenge::from_headers(&headers), Some(bearer("t", "")));
        assert_eq!(Challenge::from_headers(&HeaderMap::new()), None);
    }

    proptest! {
        #[test]
        fn any_text_ends(text in "([Bb]asic|Bearer|realm|[ ,=\"\\\\aé])*") {
            parse(&text);
        }
    }
}
