//! Copies and moves directories in the forms that `init` and `container` leave.

use std::process::Command;

use tempfile::TempDir;

use super::*;

/// The forms of a directory: whether it has a script, as after `init`, and whether its release has
/// recorded its place.
#[derive(Clone, Copy, Debug)]
struct Form {
    has_script: bool,
    is_recorded: bool,
}

const FORMS: [Form; 4] = [
    Form { has_script: false, is_recorded: false },
    Form { has_script: false, is_recorded: true },
    Form { has_script: true, is_recorded: false },
    Form { has_script: true, is_recorded: true },
];

/// A directory with the host `a`, whose settings are those of `init`, or without a script those of
/// a container.
fn machine(form: Form) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    sh(
        &root,
        "mkdir -p a/data/shards/1 a/certs; echo {} > a/host.json; touch a/cluster.json a/data/identity.json",
    );
    let dir = root.path().join("a");
    let mut settings =
        format!("data = \"{0}/data\" # Mine.\ncluster_file = '{0}/cluster.json'\n", dir.display());
    if form.has_script {
        settings += &format!("[gateway_settings]\ntls_cert = \"{}/certs\"\n", dir.display());
        fs::write(dir.join("run"), script::text(Path::new("quorate"), &dir, &[])).unwrap();
    }
    fs::write(dir.join("node.toml"), settings).unwrap();
    if form.is_recorded {
        host(&root, "a").record_place().unwrap();
    }
    root
}

fn sh(root: &TempDir, script: &str) {
    let status = Command::new("sh").args(["-ec", script]).current_dir(root).status();
    assert!(status.unwrap().success(), "{script}");
}

fn host(root: &TempDir, name: &str) -> HostDirectory {
    HostDirectory::at(Some(root.path().join(name))).unwrap()
}

/// Starts a host twice, and returns the paths of its file from the root.
fn paths_after_start(root: &TempDir, name: &str) -> Result<Vec<String>, Fail> {
    let host = host(root, name);
    let read = |file| fs::read_to_string(file).unwrap();
    let expected = (host.data(), host.cluster_file());
    before_start(&host.config(), None)?;
    let text = read(host.config());
    before_start(&host.config(), None)?;
    assert_eq!((read(host.config()), (host.data(), host.cluster_file())), (text.clone(), expected));
    assert!(text.contains(" # Mine.\n"), "{text}");
    assert!(script::directory(&host.script()).is_none_or(|dir| dir == host.dir));
    let place = host.record().unwrap().unwrap().place.unwrap();
    assert!(is_same(Path::new(&place), &host.dir), "{place}");
    let shown =
        |written: ConfiguredPath| written.path.strip_prefix(root).unwrap().display().to_string();
    Ok(absolute_paths(&text).into_iter().map(shown).collect())
}

#[test]
fn the_arguments_of_a_script_of_0_1_6_are_refused_unless_no_script_can_have_given_them() {
    let check = |root: &TempDir, name: &str, flags: [&str; 2]| {
        let host = host(root, name);
        let mut arguments = vec![OsString::from("/opt/quorate"), "node".into()];
        for flag in flags {
            let path = if flag == "--config" { host.config() } else { host.certs() };
            arguments.extend([flag.into(), path.into_os_string()]);
        }
        arguments.push("--bootstrap".into());
        check_arguments(&arguments)
    };
    let released = ["--config", "--certs"];

    for form in FORMS {
        let root = machine(form);
        assert_eq!(check(&root, "a", released).is_err(), form.has_script, "{form:?}");
        assert!(check(&root, "a", ["--certs", "--config"]).is_ok(), "{form:?}");
    }

    // Settings that the user has written by hand belong to no host.
    let root = machine(Form { has_script: true, is_recorded: false });
    sh(&root, "mkdir own; touch own/node.toml own/run; mv a moved");
    assert!(check(&root, "own", released).is_ok());

    let Err(Fail::Failed(why)) = check(&root, "a", released) else { panic!("it starts") };
    let dir = root.path().join("a");
    let dir = dir.display();
    let advice =
        format!("'/opt/quorate node --certs {dir}/certs --config {dir}/node.toml --bootstrap'");
    assert!(why.to_string().contains(&advice), "{why}");
}

#[test]
fn paths_follow_the_directory_unless_the_user_has_chosen_them() {
    let data = "mkdir disk; cp -a a/data disk; sed -i 's,/a/data,/disk/data,' a/node.toml";
    let both =
        format!("{data}; cp a/cluster.json disk; sed -i 's,/a/cluster,/disk/cluster,' a/node.toml");
    let chosen = "sed -i 's,/a/data,/disk/data,' a/node.toml";
    let relative = "sed -i 's,\".*/a/data\",\"data\",' a/node.toml";

    let cases: [(&str, &str, &str, &[&str]); 13] = [
        ("", "cp -a a b", "b", &["b/data", "b/cluster.json"]),
        ("", "mv a b", "b", &["b/data", "b/cluster.json"]),
        ("", "mv a b; mkdir a", "b", &["b/data", "b/cluster.json"]),
        ("", "cp -a a b; rm b/cluster.json", "b", &["b/data", "b/cluster.json"]),
        ("", "cp -a a b; mv b a", "a/b", &["a/b/data", "a/b/cluster.json"]),
        ("", "mv a b; mkdir a; mv b/data a", "b", &["a/data", "b/cluster.json"]),
        (relative, "cp -a a b", "b", &["b/cluster.json"]),
        // The directory still has the data from before the user chose another disk.
        (data, "", "a", &["disk/data", "a/cluster.json"]),
        (data, "mv disk unmounted", "a", &["disk/data", "a/cluster.json"]),
        (data, "mv a b", "b", &["disk/data", "b/cluster.json"]),
        // The chosen path lies in a whole copy of the directory.
        (chosen, "cp -a a disk", "a", &["disk/data", "a/cluster.json"]),
        ("cp -a a disk", chosen, "a", &["disk/data", "a/cluster.json"]),
        (&both, "mv a b", "b", &["disk/data", "disk/cluster.json"]),
    ];

    for (form, (choice, change, name, expected)) in
        FORMS.into_iter().flat_map(|form| cases.map(|case| (form, case)))
    {
        let root = machine(form);
        sh(&root, &format!("{choice}\n{change}"));
        let mut expected: Vec<_> = expected.iter().map(|path| (*path).to_owned()).collect();
        if form.has_script {
            expected.push(format!("{name}/certs"));
        }
        assert_eq!(
            paths_after_start(&root, name).unwrap(),
            expected,
            "{form:?}: {choice}; {change}"
        );
    }
}

#[test]
fn a_copy_that_would_share_the_data_of_the_original_is_refused() {
    for (form, change) in FORMS.into_iter().flat_map(|form| {
        [
            "cp -a a b; rm -r b/data",
            "cp -al a b",
            "mv a/data disk; ln -s \"$PWD/disk\" a/data; cp -a a b",
            "mv a/data disk; sed -i 's,/a/data,/disk,' a/node.toml; cp -a a b",
            "mv a/data/shards disk; ln -s \"$PWD/disk\" a/data/shards; cp -a a b",
            "mv a/data/shards/1 disk; ln -s \"$PWD/disk\" a/data/shards/1; cp -a a b",
        ]
        .map(|change| (form, change))
    }) {
        let root = machine(form);
        sh(&root, change);
        let Err(Fail::Failed(why)) = paths_after_start(&root, "b") else { panic!("{change}") };
        let why = why.to_string();
        assert!(why.contains("both would use"), "{why}");
        sh(&root, "cmp a/node.toml b/node.toml");
        paths_after_start(&root, "a").unwrap();
    }
}

#[test]
fn another_name_of_the_same_directory_changes_nothing() {
    let root = machine(FORMS[0]);
    sh(&root, "ln -s a link");
    assert_eq!(paths_after_start(&root, "link").unwrap(), ["a/data", "a/cluster.json"]);
}
