//! The Helm chart, and the manifest that is rendered from it. `scripts/test containers` runs both.

use std::collections::BTreeSet;
use std::process::Command;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::{assert_contains, needs, or_return, testutil};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const MANIFEST: &str = include_str!("../../../scripts/package/kubernetes.yaml");

/// Values that work, and together reach every branch of the templates.
const VALUES: [&str; 7] = [
    "replicas=1,networkPolicy=false,antiAffinity=required,storage.className=fast,listen=[::],serviceAccountName=dq,\
     image.pullSecrets={pull},nodeSelector.disk=ssd,tolerations[0].key=db,podAnnotations.a=b,env[0].name=DQ_READS,env[0].value=lease",
    "tls.enabled=true,tls.secretName=own,tls.caSecretName=bundle,http.enabled=true,http.usersSecretName=users,backup.claimName=backups,restore.enabled=true",
    "tls.enabled=true,tls.certManager.issuerRef.name=ca,http.enabled=true,http.names={db.example},metrics.podMonitor=true,metrics.alerts=true",
    "insecure=true,http.enabled=true,http.anonymousSql=true,backup.url=s3://bucket/dq,backup.secretName=s3,backup.compress=true,backup.encryptTo={a,b},\
     restore.enabled=true,restore.at=2026-12-29T14:03:07Z,restore.identitySecretName=key",
    "secretName=own,http.enabled=true,http.usersSecretName=users,http.passwordsWithoutTls=true,replicas=7,probes.readiness=/readyz",
    "embedded.enabled=true,embedded.command={/service},embedded.backsUp=true,backup.claimName=backups,metrics.podMonitor=true",
    "fullnameOverride=db,antiAffinity=preferred,podLabels.team=a,clientNamespaces={shop},backup.claimName=backups,backup.directory=db,\
     restore.enabled=true,extraVolumes[0].name=s3,extraVolumes[0].configMap.name=ca,extraVolumeMounts[0].name=s3,extraVolumeMounts[0].mountPath=/s3",
];

fn helm(command: &str, values: &str) -> Command {
    let mut helm = Command::new("helm");
    helm.args(command.split(' ')).current_dir(REPOSITORY);
    helm.args(["scripts/package/chart", "--set", values]);
    helm
}

fn render(values: &str) -> String {
    helm("template dq", values).succeeds()
}

#[test]
fn chart_passes_the_linter() {
    needs!("helm");
    for values in VALUES {
        helm("lint --strict", values).succeeds();
    }
}

#[test]
fn manifest_is_rendered_from_the_chart() {
    needs!("helm");
    let rendered = Command::new(format!("{REPOSITORY}/scripts/render-manifest")).succeeds();
    assert!(
        rendered == MANIFEST,
        "run `scripts/render-manifest >scripts/package/kubernetes.yaml`"
    );
}

#[test]
fn chart_and_manual_name_this_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert_contains!(
        include_str!("../../../scripts/package/chart/Chart.yaml"),
        &format!("\nversion: {version}\nappVersion: {version}\n")
    );
    let page = include_str!("../../../docs/CONTAINERS.md");
    for tag in page.split("registry.example/dq:").skip(1) {
        assert!(tag.starts_with(version), "docs/CONTAINERS.md");
    }
}

/// Validates each object against the newest schema that the package bundles. Unknown fields are errors. It has no schemas
/// for the objects of cert-manager and the Prometheus operator.
const VALIDATE: &str = "
import sys, yaml
from kubernetes_validate import utils
for item in filter(None, yaml.safe_load_all('\\n---\\n'.join(sys.argv[1:]))):
    if item['kind'] == 'PrometheusRule':
        assert item['spec'] == yaml.safe_load(open('scripts/package/alerts.yml'))
    elif item['kind'] not in ('Certificate', 'PodMonitor'):
        utils.validate(item, utils.latest_version(), strict=True)
    print(item['kind'])
";

#[test]
fn rendered_objects_match_the_kubernetes_schemas() {
    needs!("helm");
    let mut python = or_return!(testutil::python("kubernetes-validate"));
    python
        .args(["-c", VALIDATE, MANIFEST])
        .args(VALUES.map(render));
    let kinds = python.current_dir(REPOSITORY).succeeds();
    assert_contains!(
        kinds,
        "StatefulSet",
        "Secret",
        "Job",
        "Certificate",
        "PrometheusRule"
    );
}

/// Prints what an update must keep: the objects' names, the immutable fields, the members' addresses and the data's place.
const IDENTITY: &str = "
import sys, yaml
for item in sorted(yaml.safe_load_all(sys.argv[1]), key=lambda item: item['kind']):
    spec = item['spec']
    fields = 'selector podSelector clusterIP serviceName podManagementPolicy volumeClaimTemplates'.split()
    print(item['kind'], item['metadata']['name'], [spec.get(field) for field in fields])
    for container in spec.get('template', {}).get('spec', {}).get('containers', []):
        variables = {variable['name']: variable for variable in container['env']}
        print(container['name'], container['volumeMounts'][0], [variables[name] for name in ('DQ_ADDRESS', 'DQ_DIR')])
";

#[test]
fn manifest_applies_over_that_of_an_earlier_release() {
    let identities = [
        include_str!("../../containers/kubernetes-0.9.0.yaml"),
        MANIFEST,
    ];
    let [earlier, current] = identities.map(|manifest| {
        let mut python = testutil::python("PyYAML")?;
        Some(python.args(["-c", IDENTITY, manifest]).succeeds())
    });
    assert_eq!(earlier, current);
}

/// A server would ignore a misspelt variable.
#[test]
fn variables_of_the_chart_are_options_of_the_server() {
    needs!("helm");
    let help = dq_server(["run", "--help"]).succeeds();
    let rendered = VALUES.map(render).concat();
    let variables = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !(c.is_ascii_uppercase() || c == '_'));
        let words = words.filter(|word| word.starts_with("DQ_") && *word != "DQ_");
        words.map(str::to_owned).collect()
    };
    let others = &variables(&rendered) - &variables(&help);
    assert_eq!(Vec::from_iter(others), ["DQ_SERVER"]);
}

#[test]
fn generated_secret_is_random_and_cannot_be_replaced() {
    needs!("helm");
    let [one, other] = [(); 2].map(|()| render("replicas=3"));
    assert_ne!(one, other);
    assert_contains!(one, "\nimmutable: true\n", "DQ_SECRET_FILE");
    assert!(!MANIFEST.contains("kind: Secret") && !one.contains("DQ_INSECURE"));
}

#[test]
fn dependency_needs_a_name_and_then_uses_no_other() {
    needs!("helm");
    let dir = tempfile::tempdir().expect("a directory");
    let script =
        format!("helm create shop; cp -rL {REPOSITORY}/scripts/package/chart shop/charts/dq");
    Command::new("sh")
        .args(["-ec", &script])
        .current_dir(&dir)
        .succeeds();
    let render = |values: &str| {
        let values = values.split(',').map(|it| format!("--set=dq.{it}"));
        let mut helm = Command::new("helm");
        helm.args(["template", "shop", "./shop"])
            .args(values)
            .current_dir(&dir);
        helm
    };
    render("enabled=true").fails_with("set dq.fullnameOverride");
    let all = "enabled=true,fullnameOverride=db,http.enabled=true,tls.enabled=true,tls.certManager.issuerRef.name=ca,\
               metrics.podMonitor=true,metrics.alerts=true,backup.claimName=backups,restore.enabled=true";
    let rendered = [all, "fullnameOverride=db"]
        .map(|it| render(it).succeeds())
        .concat();
    let objects = rendered.split("# Source: shop/");
    let own = String::from_iter(objects.filter(|it| it.starts_with("charts/dq/")));
    assert_contains!(
        own,
        "db-restore",
        "db-secret",
        "db-http",
        "db-client",
        "db-0.db."
    );
    assert!(!own.contains("shop"), "{own}");
}

#[test]
fn variable_replaces_that_of_the_chart() {
    needs!("helm");
    let rendered = render("env[0].name=DQ_LOG_FORMAT,env[0].value=text");
    assert_eq!(rendered.matches("DQ_LOG_FORMAT").count(), 1);
    assert!(rendered.contains("value: text") && !rendered.contains("value: json"));
}

/// A rule would also count the machines that a pod's volume or its memory rules out, and keep that pod pending.
#[test]
fn spreading_is_a_rule_only_on_request() {
    needs!("helm");
    // A release of 0.11.0 has stored the empty value.
    for (values, is_rule) in [
        ("", false),
        ("antiAffinity=", false),
        ("antiAffinity=required", true),
    ] {
        let rendered = render(values);
        assert!(!rendered.contains("DoNotSchedule"));
        assert_eq!(rendered.contains("requiredDuringScheduling"), is_rule);
        assert_eq!(rendered.contains("preferredDuringScheduling"), !is_rule);
    }
}

#[test]
fn scaling_changes_no_pod() {
    needs!("helm");
    for replicas in ["0", "5"] {
        let scaled = render(&format!("secretName=a,replicas={replicas}"));
        let scaled = scaled.replace(&format!("replicas: {replicas}"), "replicas: 3");
        assert_eq!(scaled, render("secretName=a,replicas=3"));
    }
}

#[test]
fn restore_from_another_location_only_reads_it() {
    needs!("helm");
    for (values, argument, claims) in [
        (
            "restore.from=s3://a/b,backup.secretName=keys",
            "s3://a/b",
            0,
        ),
        ("restore.from=a", "/source", 1),
        ("restore.from=a/b,backup.claimName=c", "/source", 3),
        (
            "restore.from=a/b,backup.claimName=a,backup.directory=c",
            "/source",
            2,
        ),
    ] {
        let rendered = render(&format!("restore.enabled=true,{values}"));
        assert!(
            rendered.contains(&format!("- \"{argument}\"\n")),
            "{values}"
        );
        assert_eq!(rendered.matches("claimName: ").count(), claims, "{values}");
        assert_eq!(rendered.contains("/source, readOnly: true"), claims > 0);
        assert!(!rendered.contains("--take-over") && rendered.contains("- --once\n"));
    }
}

#[test]
fn changes_are_turned_off_with_or_without_quotes() {
    needs!("helm");
    for value in ["off", "false"] {
        let rendered = render(&format!("backup.claimName=a,backup.changesEvery={value}"));
        assert!(rendered.contains("DQ_BACKUP_CHANGES_EVERY\n              value: \"off\""));
    }
}

#[test]
fn values_that_cannot_work_are_refused_with_the_reason() {
    needs!("helm");
    let cases = "\
        tls.enabled=true: TLS has no source
        tls.enabled=true,tls.secretName=a,tls.certManager.issuerRef.name=b: TLS has two sources
        tls.secretName=a: set tls.enabled
        tls.enabled=true,tls.certManager.issuerRef.kind=Issuer: the issuer's name
        backup.url=s3://a/b,backup.claimName=c: two locations
        backup.url=/backup: s3://
        backup.url=s3://a/b,backup.directory=c: set backup.claimName
        fullnameOverride=my.db: becomes a host name
        restore.enabled=true: no location
        backup.encryptTo={key}: no location
        restore.from=s3://a/b: set restore.enabled
        restore.enabled=true,backup.claimName=a,env[0].name=DQ_BACKUP_TO,env[0].value=/b: instead of that variable
        restore.enabled=true,restore.from=/backup: from
        restore.enabled=true,restore.from=a/b/,backup.claimName=a,backup.directory=b: another location
        restore.enabled=true,restore.from=a,backup.claimName=a: another location
        restore.enabled=true,restore.from=s3://a/b,backup.url=s3://a/b/: another location
        backup.claimName=a,restore.at=2026-12-29T14:03:07Z: set restore.enabled
        backup.claimName=a,backup.every=1x: every
        backup.claimName=a,backup.encryptTo={key},restore.enabled=true: need their key
        backup.claimName=a,restore.enabled=true,replicas=0: needs a running cluster
        backup.claimName=a,restore.enabled=true,embedded.enabled=true: write before the restore
        backup.claimName=a,embedded.enabled=true: makes its own backups
        embedded.enabled=true,http.usersSecretName=a: not for an embedded service
        http.anonymousSql=true: set http.enabled
        http.enabled=true,http.anonymousSql=true: set insecure
        tls.enabled=true,tls.secretName=a,secretName=b: replace the secret
        http.enabled=true,http.anonymousSql=true,tls.enabled=true,tls.secretName=a: no client is anonymous
        http.enabled=true,http.port=9100: is taken
        replicas=7: spares
        replicas=-1: replicas
        metrics.alerts=true: set metrics.podMonitor
        tls.enable=true: enable";
    for case in cases.lines() {
        let (values, reason) = case.trim().split_once(": ").expect("two parts");
        helm("template dq", values).fails_with(reason);
    }
    helm("template dq --kube-version 1.28", "replicas=3").fails_with("1.30");
    helm("template my.db", "replicas=3").fails_with("becomes a host name");
}
