//! Maps key presses to dashboard actions.

use crossterm::event::{Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

/// The meaning of a terminal event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAction {
    /// Move the selection.
    Select(SelectionMove),
    /// Run an action on the selected node.
    Run(NodeAction),
    /// Exit successfully.
    Quit,
    /// Exit as interrupted (Ctrl-C).
    Interrupt,
    /// Redraw after a resize.
    Redraw,
}

/// A movement of the selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectionMove {
    Up,
    Down,
    First,
    Last,
    /// Select the node at this 1-based position.
    Number(usize),
}

/// An action on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeAction {
    /// Send SIGKILL.
    Kill,
    /// Pause the node, or resume it if it is paused.
    Pause,
    /// Isolate the node from all other nodes.
    Isolate,
    /// Start or resume the node and restore its links.
    Heal,
}

/// The key help on the last line.
pub const HELP: &str = "↑↓ 1-9 node   k kill   p pause   c cut off   h heal   q quit";

/// Returns the action for a terminal event, if there is one.
pub fn action_for_event(event: &Event) -> Option<KeyAction> {
    match event {
        Event::Key(key) if key.kind != KeyEventKind::Release => from_key(*key),
        Event::Resize(..) => Some(KeyAction::Redraw),
        Event::Key(_)
        | Event::Mouse(_)
        | Event::FocusGained
        | Event::FocusLost
        | Event::Paste(_) => None,
    }
}

fn from_key(key: KeyEvent) -> Option<KeyAction> {
    let modifiers = key.modifiers - KeyModifiers::SHIFT;
    if modifiers == KeyModifiers::CONTROL && key.code == KeyCode::Char('c') {
        return Some(KeyAction::Interrupt);
    }
    if !modifiers.is_empty() {
        return None;
    }
    let key_action = match key.code {
        KeyCode::Up | KeyCode::BackTab => KeyAction::Select(SelectionMove::Up),
        KeyCode::Down | KeyCode::Tab => KeyAction::Select(SelectionMove::Down),
        KeyCode::Home => KeyAction::Select(SelectionMove::First),
        KeyCode::End => KeyAction::Select(SelectionMove::Last),
        KeyCode::Char(digit @ '1'..='9') => KeyAction::Select(SelectionMove::Number(
            digit.to_digit(10).map_or(1, |digit| digit as usize),
        )),
        KeyCode::Char('k') => KeyAction::Run(NodeAction::Kill),
        KeyCode::Char('p') => KeyAction::Run(NodeAction::Pause),
        KeyCode::Char('c') => KeyAction::Run(NodeAction::Isolate),
        KeyCode::Char('h') => KeyAction::Run(NodeAction::Heal),
        KeyCode::Char('q') | KeyCode::Esc => KeyAction::Quit,
        _ => return None,
    };
    Some(key_action)
}

impl SelectionMove {
    /// Returns the new 0-based index in a list of `count` items. Does not wrap around.
    pub fn apply(self, index: usize, count: usize) -> usize {
        let last = count.saturating_sub(1);
        match self {
            SelectionMove::Up => index.saturating_sub(1),
            SelectionMove::Down => (index + 1).min(last),
            SelectionMove::First => 0,
            SelectionMove::Last => last,
            SelectionMove::Number(number) if number <= count => number - 1,
            SelectionMove::Number(_) => index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn press(code: KeyCode, modifiers: KeyModifiers) -> Option<KeyAction> {
        action_for_event(&Event::Key(KeyEvent::new(code, modifiers)))
    }

    /// Ctrl-C interrupts, while `c` alone isolates a node.
    #[test]
    fn modified_and_released_keys_trigger_no_node_action() {
        let c = KeyCode::Char('c');
        assert_eq!(press(c, KeyModifiers::CONTROL), Some(KeyAction::Interrupt));
        assert_eq!(press(c, KeyModifiers::NONE), Some(KeyAction::Run(NodeAction::Isolate)));
        assert_eq!(
            press(KeyCode::Char('k'), KeyModifiers::NONE),
            Some(KeyAction::Run(NodeAction::Kill))
        );
        for modifiers in [KeyModifiers::CONTROL, KeyModifiers::ALT] {
            assert_eq!(press(KeyCode::Char('k'), modifiers), None);
        }
        let mut released = KeyEvent::new(KeyCode::Char('k'), KeyModifiers::NONE);
        released.kind = KeyEventKind::Release;
        assert_eq!(action_for_event(&Event::Key(released)), None);
        assert_eq!(press(KeyCode::Char('x'), KeyModifiers::NONE), None);
        assert_eq!(action_for_event(&Event::Resize(80, 24)), Some(KeyAction::Redraw));
    }

    #[test]
    fn selection_stays_in_range() {
        let steps = [
            SelectionMove::Up,
            SelectionMove::Down,
            SelectionMove::First,
            SelectionMove::Last,
            SelectionMove::Number(2),
            SelectionMove::Number(9),
        ];
        assert_eq!(steps.map(|step| step.apply(0, 5)), [0, 1, 0, 4, 1, 0]);
        assert_eq!(steps.map(|step| step.apply(4, 5)), [3, 4, 0, 4, 1, 4]);
        assert_eq!(steps.map(|step| step.apply(0, 1)), [0; 6]);
        assert_eq!(steps.map(|step| step.apply(0, 0)), [0; 6]);
    }
}
