//! Reads the login of a Postgres connection again before each connect, so that a rotated password
//! needs no reload. It may come from the key `password`, the connection string or a password file.

use super::PostgresPlan;
use crate::config::SystemSecrets;
use crate::config::access::expanded;
use crate::config::login_files::{read_credential, written_with_files};
use crate::config::reader::Section;
use crate::secret::{Login, Secret};

impl PostgresPlan {
    /// Makes the password follow the files that the keys `connection` and `password` refer to.
    pub(in crate::config) fn following_files(mut self, section: &Section<'_>) -> PostgresPlan {
        let written = written_with_files(section, ["connection", "password"]);
        let Some([Some(connection), password]) = written else { return self };
        let hosts = self.hosts.clone();
        let database = self.database.clone();
        let read = move || {
            let password = password.as_ref().map(read_credential).transpose()?;
            let connection = expanded(connection.expose(), &SystemSecrets)?;
            let now =
                PostgresPlan::parse(connection.expose(), password.as_ref().map(Secret::expose))
                    .map_err(|error| format!("connection: {}", error.seen))?;
            // The login of another server must not be sent to this one.
            if now.hosts != hosts || now.database != database {
                let why = "connection: its hosts or its database have changed; reload the daemon";
                return Err(why.to_owned());
            }
            let password = now.password.ok_or("connection: it has no password")?;
            Ok(Login { user: Some(now.user), password })
        };
        self.password = self.password.map(|password| password.with_reader(read));
        self
    }

    /// The present login for a host, by its index, which blocks while files are read. `None` if
    /// there is no password.
    pub(crate) fn read_login(&self, host: usize) -> Option<Login> {
        if let Some(password) = &self.password {
            return Some(password.read_login());
        }
        let has_passfile = self.passfile.is_some() || !self.host_passwords.is_empty();
        let now = has_passfile.then(|| self.clone().with_passfile(&SystemSecrets));
        let password = now.as_ref().and_then(|now| now.password_of(host));
        Some(Login { user: None, password: password.or(self.password_of(host))?.into() })
    }
}
