//! A short set of scenarios that runs on every supported Docker Engine, with its matching CLI.
//!
//! To run all other scenarios on one of these engines, use `tests/run --engine VERSION`.

mod mixed_cluster;
mod read_only;

macro_rules! tests_on {
    ($module:ident, $version:ident) => {
        mod $module {
            use anyhow::Result;
            use waxseal_tests::{EngineVersion, scenario};

            use super::{mixed_cluster, read_only};
            use crate::{secrets::variables, takeover::live::short_round_trip};

            #[test]
            #[ignore = "needs root and Docker Engine; run tests/run"]
            fn gated_and_stock_engines_keep_secrets_and_networks_across_rotations() -> Result<()> {
                EngineVersion::$version.pin(|| scenario("mixed", mixed_cluster::play))
            }

            #[test]
            #[ignore = "needs root and Docker Engine; run tests/run"]
            fn every_read_only_command_works() -> Result<()> {
                EngineVersion::$version.pin(|| scenario("read-only", read_only::play))
            }

            #[test]
            #[ignore = "needs root and Docker Engine; run tests/run"]
            fn psql_logs_in_with_a_variable_before_and_after_a_rotation() -> Result<()> {
                EngineVersion::$version.pin(|| scenario("psql", variables::database::play))
            }

            #[test]
            #[ignore = "needs root and Docker Engine; run tests/run"]
            fn a_swarm_is_taken_over_and_given_back() -> Result<()> {
                EngineVersion::$version.pin(|| scenario("round-trip", short_round_trip))
            }
        }
    };
}

tests_on!(v20_10, V20_10);
tests_on!(v26, V26);
tests_on!(v28, V28);
