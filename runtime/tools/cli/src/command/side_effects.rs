//! Describes what a destructive command discards besides its main target.

use tidings::api::SideEffectInfo;
use tidings_command::output::count;

/// The lines to append to a command's result; empty if it discards nothing else.
pub(super) fn side_effects_text(effects: &[SideEffectInfo], dry_run: bool) -> String {
    if effects.is_empty() {
        return String::new();
    }
    let mut text =
        String::from(if dry_run { "\nThis would also discard:" } else { "\nThis also discards:" });
    for effect in effects {
        text.push_str(&format!(
            "\n  {}: {}",
            effect.kind.as_str().replace('_', " "),
            count(effect.count)
        ));
    }
    text
}
