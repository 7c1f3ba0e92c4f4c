//! `help`, with topics that are not about a single command.

use clap::CommandFactory;

use super::args::Cli;
use super::exit::{self, Exit};
use super::output::Ui;
use super::report::{Outcome, Report, closest};
use crate::manifest::check;

/// What `krakectl` prints without arguments while no federation is configured.
pub const FIRST_STEPS: &str = "\
krakectl runs applications on the best site of a Krake federation. First steps:

  krake-testnet up --demo   start a federation on this machine, with an application
  krakectl init             write an example application
  krakectl help             list all commands
";

const CONSTRAINTS: &str = "\
Constraints are the entries of spec.placement.require, which `krakectl set --require` changes. A site
must satisfy all of them.

Labels of the site (a site without the label does not fit):
  country = DE              country is DE
  tier != dev               tier is not dev
  country in (DE, SE)       country not in (DE, SE)

Metrics, in their own units (a site that does not report the metric does not fit):
  carbon <= 400             carbon < 400
  price > 0.1               price greater than 0.1
  load lesser than 0.8      load is less than or equal to 0.8

When its site stops satisfying them, an application moves to one that does. It stays if no other
site fits. One with volumes needs `krakectl set --copy-data` (spec.migration.data: copy), and then
moves with them; with spec.migration.enabled: true instead, it restarts with empty volumes. An
application that stays is degraded, and its condition PolicyMet explains why. When a site exceeds a
limit on load, its applications leave one at a time.

Every site has the label site and, if its operator sets them, operator, country (also named
location), place, grid-zone and others: see `krakectl describe site NAME`. A site with a country
also has eu, which is true in the European Union and false elsewhere.

An administrator can give a namespace constraints on labels, with its annotation krake.dev/require.
They hold in addition to those of each application and Job.

Metrics, unless the federation defines others:
";

const OUTPUT: &str = "\
Data goes to stdout, everything else to stderr. With -q, only data and errors are printed.
After a read, a last line names the site that answered, and how many sites it has contact with. If
stderr is not a terminal, the line only appears when some sites are missing.

  -o table                 a table (default)
  -o wide                  a table with more columns
  -o json, -o yaml         the objects
  -o name                  only names, such as application.krake.dev/shop
  -o jsonpath={.status.phase}
                           values, with kubectl's path syntax; {\"\\n\"} is a line break

Colours and progress lines only appear on a terminal. NO_COLOR or --color never disables colours.
Control characters in names, values and messages are shown as escapes, such as \\u{1b}. JSON and
YAML use their own escapes, and lose nothing. Only `exec` passes on all bytes as they are.
";

const CONFIG: &str = "\
A context says how to reach a federation. krakectl tries its addresses in order, and stays with the
first node that answers. Contexts are in $XDG_CONFIG_HOME/krake/krakectl.toml, or in the file that
--config or KRAKE_CONFIG names:

  current_context = \"home\"

  [contexts.home]
  servers = [\"http://127.0.0.1:7443\", \"unix:///run/krake/api.sock\"]
  token_file = \"admin.token\"       # relative to this file
  namespace = \"default\"

`krakectl login https://HOST:PORT` creates a context with all nodes and your credentials.
`krakectl config set-context NAME --server URL --token-file FILE -n NS` creates a context,
`krakectl config use-context NAME` makes it the current one.

Flags override the environment, and the environment overrides the context:
  --server      KRAKE_SERVER        addresses, separated by commas
  --token-file  KRAKE_TOKEN_FILE    file with the token
                KRAKE_TOKEN         the token itself
  --context     KRAKE_CONTEXT       context
  --config      KRAKE_CONFIG        file with the contexts
  --namespace   KRAKE_NAMESPACE     namespace
  --output      KRAKE_OUTPUT        output format
  --request-timeout KRAKE_TIMEOUT   time limit for one request
  --yes         KRAKE_YES           skip the confirmation prompt

A node's socket (unix:///PATH) needs no token: its file mode controls access.
";

/// The topics.
const TOPICS: [&str; 4] = ["exit-codes", "constraints", "output", "config"];

/// Prints the help for a topic or a command.
///
/// # Errors
/// When there is no such topic or command.
pub fn run(ui: Ui, words: &[String]) -> Outcome {
    let mut command = Cli::command();
    command.build();
    match words {
        [] => return ui.help(&mut command),
        [topic] if topic == "exit-codes" => return ui.out(exit::TEXT),
        [topic] if topic == "constraints" => {
            return ui.out(&format!("{CONSTRAINTS}{}", check::default_metrics()));
        }
        [topic] if topic == "output" => return ui.out(OUTPUT),
        // `config` is also a command: print the topic, then the help of the command.
        [topic] if topic == "config" => ui.out(CONFIG)?,
        _ => {}
    }
    let mut found = &mut command;
    for word in words {
        let names: Vec<String> = found
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(|command| command.get_name().to_owned())
            .collect();
        match found.find_subcommand_mut(word) {
            Some(inner) => found = inner,
            None => {
                let report = Report::new(Exit::Usage, "usage", format!("no help for `{word}`"));
                let known = names.iter().map(String::as_str).chain(TOPICS);
                return Err(match closest(word, known) {
                    Some(close) => report.help(format!("did you mean `krakectl help {close}`?")),
                    None => report.help(format!("topics: {}", TOPICS.join(", "))),
                }
                .into());
            }
        }
    }
    ui.help(found)
}
