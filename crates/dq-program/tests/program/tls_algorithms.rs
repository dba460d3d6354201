//! Certificates made by OpenSSL: the algorithms that the manual lists are accepted, and others are refused with a reason.

use std::fs;
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::{assert_contains, needs};
use dq_tls::TlsConfig;
use tempfile::TempDir;

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";

/// A directory with a CA and a node certificate.
struct Pki(TempDir);

impl Pki {
    /// Takes the type of each key, and further options for signing the node's certificate.
    fn new(ca_key: &str, node_key: &str, options: &str) -> Pki {
        let pki = Pki(tempfile::tempdir().expect("a directory"));
        pki.openssl(&format!(
            "req -x509 -noenc -subj /CN=ca -newkey {ca_key} -keyout ca.key -out ca.crt"
        ));
        pki.openssl(&format!(
            "req -noenc -subj /CN=node -newkey {node_key} -keyout node.key -out node.csr"
        ));
        pki.sign("subjectAltName=DNS:node", options);
        pki
    }

    fn sign(&self, extensions: &str, options: &str) {
        fs::write(self.0.path().join("extensions"), extensions).expect("written");
        self.openssl(&format!(
            "x509 -req -in node.csr -CA ca.crt -CAkey ca.key -extfile extensions -out node.crt {options}"
        ));
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command
            .args(arguments.split_whitespace())
            .current_dir(&self.0)
            .succeeds();
    }

    /// Loads and checks the files, as a node does when it starts.
    fn check(&self) -> Result<(), dq_tls::TlsError> {
        let [cert, key, ca] =
            ["node.crt", "node.key", "ca.crt"].map(|name| self.0.path().join(name));
        TlsConfig::from_pem(cert, key, ca)?.check_node()
    }
}

#[test]
#[ignore = "needs openssl"]
fn documented_algorithms_are_accepted() {
    needs!("openssl");
    for (ca_key, node_key, options) in [
        (P256, P384, "-sha384"),
        (P384, P256, "-sha256"),
        ("ed25519", "ed25519", ""),
        ("rsa:2048", "rsa:2048", "-sha512"),
        ("rsa:2560", "rsa:3072", "-sha384"),
        (P256, "rsa:4096", ""),
    ] {
        let checked = Pki::new(ca_key, node_key, options).check();
        assert_eq!(checked, Ok(()), "{ca_key}, {node_key}, {options}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn unsupported_algorithms_are_explained() {
    needs!("openssl");
    for (ca_key, node_key, options, reason) in [
        (P256, "rsa:1024", "", "2048, 3072 or 4096 bits"),
        (P256, "rsa:2560", "", "2048, 3072 or 4096 bits"),
        (P256, P521, "", "use ECDSA with P-256 or P-384"),
        (P384, P256, "-sha512", "using ECDSA with SHA-512"),
        (P256, P256, "-sha1", "using ECDSA with SHA-1"),
        (P256, P256, "-sha224", "using ECDSA with SHA-224"),
        (P521, P256, "-sha256", "using the curve P-521"),
        (
            "ec -pkeyopt ec_paramgen_curve:P-224",
            P256,
            "",
            "using the curve P-224",
        ),
        (
            "ec -pkeyopt ec_paramgen_curve:secp256k1",
            P256,
            "",
            "using the curve secp256k1",
        ),
        ("ed448", P256, "", "using Ed448"),
        ("rsa:2048", P256, "-md5", "using RSA with MD5"),
        ("rsa:2048", P256, "-sha1", "using RSA with SHA-1"),
        ("rsa:2048", P256, "-sha224", "using RSA with SHA-224"),
        ("rsa-pss", P256, "", "using a variant of RSA-PSS"),
        ("rsa:1024", P256, "", "2048 to 8192 bits"),
    ] {
        let error = Pki::new(ca_key, node_key, options)
            .check()
            .expect_err(reason);
        assert_contains!(error, reason);
    }
}

#[test]
#[ignore = "needs openssl"]
fn unusable_extensions_and_encrypted_keys_are_explained() {
    needs!("openssl");
    let pki = Pki::new(P256, P256, "");
    for (extensions, reason) in [
        ("basicConstraints=CA:TRUE", "basicConstraints=CA:FALSE"),
        (
            "1.2.3.4=critical,ASN1:NULL",
            "unsupported critical extension",
        ),
    ] {
        pki.sign(extensions, "");
        assert_contains!(pki.check().expect_err(reason), reason);
    }
    pki.sign("subjectAltName=DNS:node", "");
    for format in ["", "-traditional"] {
        pki.openssl(&format!(
            "pkey -in ca.key -aes128 -passout pass:dummy -out node.key {format}"
        ));
        assert_contains!(pki.check().expect_err(format), "without a passphrase");
    }
}

#[test]
#[ignore = "needs openssl"]
fn mangled_pem_is_not_quoted_in_the_error() {
    needs!("openssl");
    let pki = Pki::new(P256, P256, "");
    for name in ["node.key", "node.crt"] {
        let path = pki.0.path().join(name);
        let intact = fs::read_to_string(&path).expect("read");
        for line_break in [" ", "\\n"] {
            fs::write(&path, intact.trim().replace('\n', line_break)).expect("written");
            let error = pki.check().expect_err(name).to_string();
            assert!(error.ends_with("still has its line breaks"), "{error}");
        }
        fs::write(&path, intact).expect("written");
    }
}
