//! Every path that a release has made public must keep compiling. Never remove a name from here.

#![allow(
    deprecated,
    unused_imports,
    reason = "compiling the imports is the test"
)]

mod top_level {
    use waxseal_secrets::{
        AssignmentDiff, AssignmentSet, FileTarget, Following, FollowingError, KEPT_VERSIONS, Kind,
        MAX_CONFIG_BYTES, MAX_FIELD_BYTES, MAX_LABELS_BYTES, MAX_NAME_BYTES, MAX_SECRET_BYTES,
        MAX_TASK_BYTES, MAX_TEMPLATE_ACTIONS, MAX_TEMPLATE_DEPTH, MAX_TEMPLATE_WORK_BYTES,
        MAX_VERSIONS, Mode, NoFiles, ObjectError, OnFailure, Place, Reference, ReferenceError,
        TEMPLATE_DRIVER, Target, TargetError, TargetFiles, TaskFiles, TaskFilesError, TaskNames,
        TaskNeeds, Template, TemplateError, TemplateFault, check_driver, check_labels, check_name,
        check_payload, check_task_files, check_update, has_actions, surplus_versions, target_path,
    };
}
