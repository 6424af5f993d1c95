//! Sends the numbers below `limit`, the even and the odd ones to a topic each.

use tidegate_source::{Destination, Message, Mode, Result, Source};

#[derive(serde::Deserialize)]
struct Config {
    limit: u64,
}

struct Counter {
    next: u64,
    limit: u64,
}

impl Source for Counter {
    type Config = Config;
    /// The next number.
    type State = u64;
    const STATE_VERSION: u32 = 1;

    fn mode(_: &Config) -> Mode {
        Mode::Polling { destructive: false }
    }

    fn open(config: Config, state: Option<&u64>) -> Result<Counter> {
        Ok(Counter { next: state.copied().unwrap_or(0), limit: config.limit })
    }

    fn poll(&mut self) -> Result<Option<(Vec<Message>, u64)>> {
        let numbers = self.next..self.limit.min(self.next + 100);
        if numbers.is_empty() {
            return Ok(None);
        }
        self.next = numbers.end;
        let messages = numbers.map(|number| {
            let mut message = Message::new(format!(r#"{{"number":{number}}}"#));
            let topic = if number % 2 == 0 { "even" } else { "odd" };
            message.destination = Some(Destination::new("numbers", topic));
            message
        });
        Ok(Some((messages.collect(), self.next)))
    }

    /// A source that deletes or acknowledges upstream does it here.
    fn commit(&mut self, _: &u64) -> Result<()> {
        Ok(())
    }
}

tidegate_source::export!(Counter);
