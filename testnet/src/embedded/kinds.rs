//! The built-in kinds that the driver and ordinary applications use.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use krake_kube_api::Kind;

/// All built-in kinds.
pub(crate) fn builtin() -> Vec<Kind> {
    let mut kinds = krake_kube_kinds::all();
    kinds.push(krake_kube_kinds::definitions::kind());
    kinds
}

/// Whether built-in kinds serve a group.
pub(crate) fn is_builtin_group(group: &str) -> bool {
    static GROUPS: LazyLock<BTreeSet<String>> =
        LazyLock::new(|| builtin().into_iter().map(|kind| kind.group).collect());
    GROUPS.contains(group)
}
