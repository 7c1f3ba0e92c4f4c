//! `confirm`: accepts that an application has started without its data.

use clap::Args;
use krake_model::loss::confirmation;

use super::report::Outcome;
use super::session::Session;
use super::wait::Target;

/// Arguments of `confirm`.
#[derive(Debug, Args)]
pub struct ConfirmArgs {
    /// The application, as NAME or NAMESPACE/NAME
    #[arg(value_name = "[NS/]APP")]
    app: String,
}

/// Runs the command.
///
/// # Errors
/// When the application does not exist, or no node answers.
pub async fn run(session: &Session, arguments: &ConfirmArgs) -> Outcome {
    let target = Target::application(session, &arguments.app);
    let (path, title) = (target.path(), target.title());
    let Some(patch) = confirmation(&session.client.get(&path).await?) else {
        return session
            .ui
            .out(&format!("{title} has no loss of data to confirm"));
    };
    session.client.merge(&path, &patch).await?;
    session.ui.out(&format!(
        "{title} confirmed: it continues without its earlier data"
    ))
}
