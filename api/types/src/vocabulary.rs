//! Checks a filter's value against the values that it can have, so that a typo doesn't look like an
//! empty result.

/// A longer value isn't near any known value, and comparing it would take long.
const MAX_COMPARED_CHARS: usize = 64;

/// A value that isn't in a filter's vocabulary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownValue {
    pub problem: String,
    pub hint: String,
}

impl UnknownValue {
    /// The response header that has the hint if the message must match Docker's.
    pub const HINT_HEADER: &str = "waxseal-hint";
}

impl std::fmt::Display for UnknownValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.problem, self.hint)
    }
}

/// Checks that `value` is one of the `known` values of the filter `name`.
///
/// # Errors
/// The hint has the nearest value, and the other values with the same prefix before a period.
pub fn check_vocabulary(name: &str, value: &str, known: &[&str]) -> Result<(), UnknownValue> {
    if known.contains(&value) {
        return Ok(());
    }
    let value: String = value.chars().take(MAX_COMPARED_CHARS).collect();
    let typed = value.to_lowercase();
    let rank = |word: &&str| (!word.starts_with(&typed), edit_distance(&typed, word));
    let nearest = known.iter().copied().min_by_key(rank).unwrap_or_default();
    let prefix = |word: &str| word.split_once('.').map(|(prefix, _)| prefix.to_owned());
    let is_related = |word: &&str| *word != nearest && prefix(word) == prefix(nearest);
    let others: Vec<_> = known.iter().copied().filter(is_related).collect();
    let mut hint = format!("did you mean {nearest:?}?");
    if !others.is_empty() {
        hint += &format!(" Other values: {}", others.join(", "));
    }
    let problem = format!("unknown {name} {value:?}");
    Err(UnknownValue { problem, hint })
}

/// Returns the Levenshtein distance, in bytes.
fn edit_distance(from: &str, to: &str) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for old in from.bytes() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, new) in to.bytes().enumerate() {
            let replaced = diagonal + usize::from(old != new);
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[to.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_value_gets_the_nearest_one() {
        let known = ["node", "node.join", "node.remove", "secret", "user.update"];
        let check = |value| check_vocabulary("action", value, &known);
        assert_eq!(check("node.join"), Ok(()));
        for (value, hint) in [
            ("secrets", r#"did you mean "secret"? Other values: node"#),
            ("NODE", r#"did you mean "node"? Other values: secret"#),
            ("user.updte", r#"did you mean "user.update"?"#),
            (
                "node.re",
                r#"did you mean "node.remove"? Other values: node.join"#,
            ),
        ] {
            let expected = format!("unknown action {value:?}; {hint}");
            assert_eq!(check(value).unwrap_err().to_string(), expected);
        }
        assert!(check("").is_err());
        let long = "é".repeat(100_000);
        assert!(check(&long).unwrap_err().problem.len() < 200);
    }
}
