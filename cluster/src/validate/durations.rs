//! Checks which forms of a duration the cluster accepts in labels.

use waxseal_secrets::is_compound_duration;

use crate::{Refusal, State, objects::ServiceSpec, state::feature_level::COMPOUND_DURATIONS_LEVEL};

/// The service labels whose values are durations.
const LABELS: [&str; 3] = [
    "waxseal.secrets.delay",
    "waxseal.secrets.monitor",
    "waxseal.identity.lifetime",
];

impl State {
    /// Checks that every manager can read the durations in a service's labels.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] for a duration such as `1m30s` if a manager is too old.
    pub fn check_duration_labels(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let labels = spec.annotations.iter().flat_map(|it| &it.labels);
        for (key, value) in labels {
            if LABELS.contains(&key.as_str()) && is_compound_duration(value) {
                let what = format!("a duration with several units in the label {key}={value}");
                self.require_level(COMPOUND_DURATIONS_LEVEL, &what)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{bootstrapped, service_spec};

    #[test]
    fn several_units_in_a_label_require_every_manager_to_read_them() {
        // A state without a cluster is at level 0.
        let old = State::new(std::sync::Arc::new(crate::PlainCipher));
        for label in LABELS {
            let check = |state: &State, value: &str| {
                let mut spec = service_spec("web", &[], &[]);
                let labels = &mut spec.annotations.as_mut().unwrap().labels;
                labels.insert(label.to_owned(), value.to_owned());
                state.check_duration_labels(&spec)
            };
            assert!(check(&old, "90s").is_ok() && check(&bootstrapped(), "1m30s").is_ok());
            let error = check(&old, "1m30s").unwrap_err().to_string();
            assert!(
                error.contains("=1m30s requires feature level 15"),
                "{error}"
            );
        }
    }
}
