//! `dq-server cert revoke`: maintains the CA's certificate revocation list.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use dq_tls::Revocations;
use jiff::Timestamp;
use rcgen::{
    CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber, date_time_ymd,
};

use super::Files;
use crate::Result;
use crate::files::at;

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// Certificate files, with or without .crt. Give none to create an empty list.
    #[arg(value_name = "FILE")]
    certificates: Vec<PathBuf>,
    /// Directory that contains ca.crt and ca.key, and the list.
    #[arg(long, value_name = "DIR", default_value = ".")]
    ca: PathBuf,
}

impl Revoke {
    pub(super) fn run(&self) -> Result<()> {
        let ca = Files::new(&self.ca, "ca");
        let issuer = ca.issuer()?;
        // Two concurrent commands would each drop the other's additions.
        let lock = File::open(&ca.key).and_then(|key| key.lock().map(|()| key));
        let _lock = lock.map_err(|error| at(&ca.key, &error))?;

        let list = ca.cert.with_extension("crl");
        let mut revoked = match fs::symlink_metadata(&list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !self.certificates.is_empty() {
                    log::warn!(
                        "{} does not exist, so this starts a new list: if the nodes already have one, copy it there \
                         and run this again, or its certificates become valid again",
                        list.display()
                    );
                }
                Revocations::default()
            }
            _ => Revocations::from_files(&list, &ca.cert)?,
        };
        let mut report = String::new();
        for file in self.certificates.iter().map(|name| certificate_file(name)) {
            report += &if revoked.add(&file, &ca.cert)? {
                format!("revoked {}\n", file.display())
            } else {
                format!("{} was already revoked\n", file.display())
            };
        }
        let pem = parameters(&revoked).signed_by(&issuer)?.pem()?;

        // A node may be watching the file, so it is replaced in one step.
        let new = list.with_extension("crl.new");
        let replaced = replace(&list, &new, &pem, &ca);
        if replaced.is_err() {
            let _ = fs::remove_file(&new);
        }
        replaced?;
        let (list, count) = (list.display(), revoked.serials().count());
        writeln!(
            io::stdout(),
            "{report}wrote {list}, with {count} revoked: give it to every node with --tls-crl"
        )?;
        Ok(())
    }
}

/// Accepts the NAME that a certificate was created with in place of NAME.crt.
fn certificate_file(name: &Path) -> PathBuf {
    let mut with_extension = name.as_os_str().to_owned();
    with_extension.push(".crt");
    let with_extension = PathBuf::from(with_extension);
    if !name.is_file() && with_extension.is_file() {
        with_extension
    } else {
        name.to_owned()
    }
}

fn parameters(revoked: &Revocations) -> CertificateRevocationListParams {
    let since_1970 = Timestamp::now().as_duration().unsigned_abs();
    let now = date_time_ymd(1970, 1, 1) + since_1970;
    let entry = |serial| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time: now,
        reason_code: None,
        invalidity_date: None,
    };
    CertificateRevocationListParams {
        this_update: now,
        // The list is only reissued when it changes.
        next_update: date_time_ymd(9999, 12, 31),
        crl_number: (since_1970.as_micros() as u64).into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.serials().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

/// Writes `pem` to `new`, checks that nodes will accept it, and renames it to `list`.
fn replace(list: &Path, new: &Path, pem: &str, ca: &Files) -> Result<()> {
    let written = File::create(new).and_then(|mut file| {
        file.write_all(pem.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|error| at(new, &error))?;
    if Revocations::from_files(new, &ca.cert).is_err() {
        let (cert, key) = (ca.cert.display(), ca.key.display());
        bail!("{cert} and {key} are not a CA that `dq-server cert ca` has created");
    }
    Ok(fs::rename(new, list).map_err(|error| at(list, &error))?)
}
