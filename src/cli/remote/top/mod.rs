//! `tidegate top`: the terminal, the signals and the threads around [`screen`] and [`view`].
//!
//! One thread polls the daemon and one reads the keyboard. So neither a silent daemon nor a closed
//! terminal keeps the main thread from ending and restoring the terminal.

mod layout;
mod screen;
mod view;

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use self::screen::{Screen, StatusUpdate};
use super::Error;
use super::client::DaemonClient;
use super::model::Text;
use super::target::TargetArgs;
use crate::cli::Exit;

/// Time between two requests.
const REFRESH: Duration = Duration::from_secs(1);
/// The longest time until a signal is noticed.
const TICK: Duration = Duration::from_millis(250);
const MAX_QUEUED_EVENTS: usize = 16;

/// The arguments of `top`.
#[derive(Debug, Args)]
pub(in crate::cli) struct TopArgs {
    #[command(flatten)]
    target: TargetArgs,
}

enum ScreenEvent {
    Update(Box<Result<StatusUpdate, Error>>),
    Terminal(io::Result<event::Event>),
}

pub(super) fn run(args: &TopArgs) -> Result<Exit, Error> {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return Err(Error::usage("top needs a terminal; in a script or pipe use tidegate status"));
    }
    let client = DaemonClient::new(&args.target)?;
    let screen = Screen::new(client.address().to_string(), client.status(None)?.0);
    let failed = |error| Error::Other(Exit::Findings, format!("the terminal failed: {error}"));
    let signalled = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register(signal, signalled.clone()).map_err(failed)?;
    }
    // `try_init` also restores the terminal at a panic.
    let outcome = ratatui::try_init().and_then(|mut terminal| {
        let outcome = show(&mut terminal, client, screen, &signalled);
        if terminal.show_cursor().is_err() {
            // Its destructor would print to the closed terminal, and panic.
            std::mem::forget(terminal);
        }
        outcome
    });
    let restored = ratatui::try_restore();
    outcome.and(restored).map(|()| Exit::Ok).map_err(failed)
}

fn show(
    terminal: &mut DefaultTerminal,
    client: DaemonClient,
    mut screen: Screen,
    signalled: &AtomicBool,
) -> io::Result<()> {
    let (to_main, events) = bounded(MAX_QUEUED_EVENTS);
    let (select, selections) = bounded(MAX_QUEUED_EVENTS);
    let keys = to_main.clone();
    std::thread::spawn(move || while keys.send(ScreenEvent::Terminal(event::read())).is_ok() {});
    std::thread::spawn(move || poll(&client, &selections, &to_main));
    let began = Instant::now();
    let mut told = None;
    while !signalled.load(Ordering::Relaxed) {
        let selected = screen.source().map(|source| source.key.clone());
        if selected != told && select.try_send(selected.clone()).is_ok() {
            told = selected;
        }
        terminal.draw(|frame| screen.scroll = view::draw(frame, &screen, began.elapsed()))?;
        match events.recv_timeout(TICK) {
            Ok(ScreenEvent::Update(update)) => screen.handle_update(began.elapsed(), *update),
            Ok(ScreenEvent::Terminal(event)) => match event?.as_key_press_event() {
                Some(key) if quits(key) => break,
                Some(key) => screen.handle_key(key.code),
                None => {}
            },
            Err(_) => {}
        }
    }
    Ok(())
}

fn quits(key: KeyEvent) -> bool {
    let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
    matches!(key.code, KeyCode::Char('q') | KeyCode::Esc)
        || is_control && key.code == KeyCode::Char('c')
}

/// Fetches the status at every refresh, and at once when another source is selected.
fn poll(client: &DaemonClient, selections: &Receiver<Option<Text>>, events: &Sender<ScreenEvent>) {
    let mut selected = None;
    loop {
        match selections.recv_timeout(REFRESH) {
            Ok(key) => selected = selections.try_iter().last().unwrap_or(key),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let update = client.status(None).and_then(|(report, _)| {
            let report = report.cover_group();
            let source = selected.as_ref().and_then(|key| report.source(key).ok());
            let destinations = match source.filter(|it| it.routed().is_some()) {
                Some(source) => Some((source.key.clone(), client.destinations(&source.key)?)),
                None => None,
            };
            // A daemon of an older release keeps no history, and the rest is shown without it.
            let history = source.and_then(|source| client.history(&source.key).ok()?.sources.pop());
            Ok(StatusUpdate { report, destinations, history })
        });
        if events.send(ScreenEvent::Update(Box::new(update))).is_err() {
            return;
        }
    }
}
