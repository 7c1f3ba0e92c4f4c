//! Decrypts the Secrets of applications that must stay in a country, before a backend gets them.

use krake_agent::orders::Order;
use krake_agent::transfers::Duty;
use krake_driver::{BackendError, Code};
use krake_model::{AppKey, AppUid};
use krake_node_federation::federation::Federation;
use krake_workload::encrypted::is_encrypted;
use krake_workload::machines::is_machine;
use serde_json::Value;

/// Returns whether all manifests are in the clear now.
pub(crate) fn decrypt(federation: &Federation, app: &AppKey, manifests: &mut [Value]) -> bool {
    let mut encrypted = manifests
        .iter_mut()
        .filter(|it| is_encrypted(it))
        .peekable();
    encrypted.peek().is_none()
        || (federation.keys_of(app)).is_some_and(|keys| encrypted.all(|it| keys.decrypt_part(it)))
}

/// Leaves out the Secrets for which this site has no key. Returns whether it has needed none.
fn decrypt_or_leave_out(federation: &Federation, app: &AppKey, manifests: &mut Vec<Value>) -> bool {
    let is_whole = decrypt(federation, app, manifests);
    manifests.retain(|manifest| !is_encrypted(manifest) || is_machine(manifest));
    is_whole
}

/// Decrypts what this site has to run. Without the key, it waits while a holder can pass that on.
pub(super) fn decrypt_orders(
    federation: &Federation,
    app: &AppKey,
    orders: &mut [(AppUid, Order)],
    duties: &mut [Duty],
) -> Result<(), String> {
    for duty in duties {
        decrypt_or_leave_out(federation, app, &mut duty.assignment.manifests);
    }
    for (_, order) in orders {
        if let Order::Run(run) = order
            && !decrypt(federation, app, &mut run.assignment.manifests)
        {
            let why = federation.lacks_holder(app);
            let why = why.ok_or("this site does not have the key of its Secrets yet")?;
            *order = Order::Refuse(Box::new(run.assignment.clone()), why);
        }
    }
    Ok(())
}

/// The manifests with which a backend tries out a new copy. A site gets the key only when a
/// constraint allows it, so a plan of that constraint is tried without the Secrets.
pub(super) fn for_trial(
    federation: &Federation,
    app: &AppKey,
    mut manifests: Vec<Value>,
) -> Result<Vec<Value>, BackendError> {
    if !decrypt_or_leave_out(federation, app, &mut manifests)
        && let Some(why) = federation.lacks_holder(app)
    {
        return Err(BackendError::new(Code::Forbidden, why));
    }
    Ok(manifests)
}
