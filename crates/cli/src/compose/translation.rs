//! Turns each service of a file into the options of `dunlin run`, and names each key that has none.

use super::file::{ComposeFile, Service, Ulimit};
use super::line::Translation;
use super::mounts::Surroundings;
use std::collections::BTreeSet;

/// These change nothing that dunlin does, or Compose has applied them.
const IGNORED: [&str; 7] = [
    "labels",
    "logging",
    "expose",
    "annotations",
    "profiles",
    "stdin_open",
    "env_file",
];

/// The name of the program of a service.
pub fn program(file: &ComposeFile, name: &str) -> String {
    let chosen = file
        .services
        .get(name)
        .and_then(|service| service.container_name.clone());
    chosen.unwrap_or_else(|| format!("{}-{name}", file.name))
}

/// What dunlin cannot do of the keys beside the services.
pub fn refusals_of_project(file: &ComposeFile) -> Vec<String> {
    let mut all = Translation::default();
    all.refuse_rest("", &file.rest, &["version"]);
    all.refuse_rest("x-dunlin.", &file.extension.rest, &[]);
    for (name, network) in &file.networks {
        let path = format!("networks.{name}.");
        all.refuse_rest(&path, &network.rest, &["labels", "external", "attachable"]);
        if network.driver.as_ref().is_some_and(|driver| driver != "bridge") {
            all.refuse(format!("{path}driver"), "only bridge is supported");
        }
    }
    for (name, volume) in &file.volumes {
        let path = format!("volumes.{name}.");
        all.refuse_rest(&path, &volume.rest, &["labels"]);
        if volume.driver.as_ref().is_some_and(|driver| driver != "local") {
            all.refuse(format!("{path}driver"), "only local is supported");
        }
    }
    for (kind, contents) in [("secrets", &file.secrets), ("configs", &file.configs)] {
        for (name, content) in contents {
            all.refuse_rest(&format!("{kind}.{name}."), &content.rest, &["name", "labels"]);
        }
    }
    all.refusals
}

impl Translation {
    /// With `is_mirrored`, the service is to start on another node when its own dies.
    pub fn of(file: &ComposeFile, name: &str, surroundings: &Surroundings, is_mirrored: bool) -> Translation {
        let service = &file.services[name];
        let mut this = Translation::default();
        this.refuse_rest("", &service.rest, &IGNORED);
        this.flag("--detach", true);
        this.add("--name", program(file, name));
        this.add_process(service);
        this.add_life(file, name, is_mirrored);
        this.add_health(service);
        this.add_networks(file, name);
        this.add_ports(service);
        this.add_limits(service);
        this.add_rights(service);
        this.add_mounts(file, name, surroundings, is_mirrored);
        this
    }

    fn add_process(&mut self, service: &Service) {
        if service
            .platform
            .as_ref()
            .is_some_and(|platform| !platform.starts_with("linux/amd64"))
        {
            self.refuse("platform", "only linux/amd64 is supported");
        }
        if let Some(build) = &service.build {
            self.refuse_rest("build.", &build.rest, &["labels", "tags", "cache_from"]);
        }
        let policies = ["always", "never", "missing", "if_not_present", "build"];
        if service
            .pull_policy
            .as_ref()
            .is_some_and(|policy| !policies.contains(&policy.as_str()))
        {
            self.refuse("pull_policy", "give always, never, missing or build");
        }
        self.add_each(
            "--entrypoint",
            service.entrypoint.iter().map(|words| serde_json::json!(words)),
        );
        if service.command.as_ref().is_some_and(Vec::is_empty) && service.entrypoint.is_none() {
            self.refuse("command", "an empty one needs an entrypoint beside it");
        }
        self.command = service.command.clone().unwrap_or_default();
        // Compose has looked up the variables without a value, and those that are left are not set.
        let variables = service.environment.iter();
        self.add_each(
            "--env",
            variables.filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?))),
        );
        self.add_each("--workdir", &service.working_dir);
        self.flag("--tty", service.tty);
        self.flag("--init", service.init);
    }

    fn add_life(&mut self, file: &ComposeFile, name: &str, is_mirrored: bool) {
        let service = &file.services[name];
        for (other, dependency) in &service.depends_on {
            self.refuse_rest(&format!("depends_on.{other}."), &dependency.rest, &[]);
        }
        let restart = match service.restart.as_deref().unwrap_or("no") {
            "always" | "unless-stopped" => Some("always"),
            "on-failure" => Some("on-failure"),
            limited if limited.starts_with("on-failure:") => {
                self.notes
                    .push("restart: it starts again without a limit, after growing pauses".into());
                Some("on-failure")
            }
            "no" | "" => (is_mirrored && !file.is_job(name)).then_some("on-failure"),
            _ => {
                self.refuse("restart", "give no, always, unless-stopped or on-failure");
                None
            }
        };
        self.add_each("--restart", restart);
        self.flag("--read-only", service.read_only);
        self.flag("--ephemeral", is_mirrored && restart.is_some() && !service.read_only);
        self.add_each("--stop-signal", &service.stop_signal);
        match service.stop_grace_period.as_deref().map(humantime::parse_duration) {
            Some(Ok(time)) => self.add("--stop-timeout", time.as_millis().div_ceil(1000)),
            Some(Err(why)) => self.refuse("stop_grace_period", why),
            None => {}
        }
    }

    fn add_health(&mut self, service: &Service) {
        let Some(check) = &service.healthcheck else { return };
        self.refuse_rest("healthcheck.", &check.rest, &["start_interval"]);
        match check.test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
            _ if check.disable => return self.flag("--no-healthcheck", true),
            Some(("NONE", _)) => return self.flag("--no-healthcheck", true),
            Some(("CMD", words)) => self.add("--health-cmd", serde_json::json!(words)),
            Some(("CMD-SHELL", words)) => {
                self.add("--health-cmd", serde_json::json!(["/bin/sh", "-c", words.join(" ")]))
            }
            Some(_) => self.refuse("healthcheck.test", "it begins with CMD, CMD-SHELL or NONE"),
            None => {}
        }
        self.add_each("--health-interval", &check.interval);
        self.add_each("--health-timeout", &check.timeout);
        self.add_each("--health-start-period", &check.start_period);
        self.add_each("--health-retries", check.retries);
    }

    fn add_networks(&mut self, file: &ComposeFile, name: &str) {
        let service = &file.services[name];
        self.add_each("--hostname", &service.hostname);
        self.add_each("--add-host", &service.extra_hosts);
        self.add_each(
            "--sysctl",
            service.sysctls.iter().map(|(key, value)| format!("{key}={value}")),
        );
        match service.network_mode.as_deref() {
            Some(mode @ ("host" | "none" | "bridge")) => return self.add("--network", mode),
            Some(_) => return self.refuse("network_mode", "only host, none and bridge are supported"),
            None => {}
        }
        let links = file.services.values().flat_map(|other| &other.links);
        let linked = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
        let common = BTreeSet::from_iter(linked.chain([name]).chain(service.hostname.as_deref()));
        for (key, attachment) in &service.networks {
            let Some(network) = file.networks.get(key) else {
                self.refuse(format!("networks.{key}"), "the file does not define it");
                continue;
            };
            let mut aliases = common.clone();
            if let Some(attachment) = attachment {
                self.refuse_rest(&format!("networks.{key}."), &attachment.rest, &["priority"]);
                aliases.extend(attachment.aliases.iter().map(String::as_str));
            }
            if ["host", "none", "container"].contains(&network.name.as_str()) {
                self.refuse(format!("networks.{key}"), "its name is that of a network_mode");
            }
            let options = aliases.iter().map(|alias| format!("alias={alias}"));
            let options = Vec::from_iter(options.chain(network.internal.then(|| "internal".into())));
            self.add("--network", format!("{}:{}", network.name, options.join(",")));
        }
    }

    fn add_ports(&mut self, service: &Service) {
        for port in &service.ports {
            let target = port.target;
            self.refuse_rest(
                &format!("ports.{target}."),
                &port.rest,
                &["mode", "name", "app_protocol"],
            );
            let Some(published) = port
                .published
                .as_ref()
                .map(ToString::to_string)
                .filter(|text| !text.is_empty())
            else {
                self.refuse(
                    format!("ports.{target}"),
                    format!("name the cluster's port too, as in {target}:{target}"),
                );
                continue;
            };
            let address = port
                .host_ip
                .as_ref()
                .map_or(String::new(), |address| format!("{address}:"));
            let protocol = port.protocol.as_deref().unwrap_or("tcp");
            self.add("--publish", format!("{address}{published}:{target}/{protocol}"));
        }
    }

    fn add_limits(&mut self, service: &Service) {
        let deploy = &service.deploy;
        let limits = &deploy.resources.limits;
        self.refuse_rest("deploy.", &deploy.rest, &["labels"]);
        self.refuse_rest("deploy.resources.", &deploy.resources.rest, &[]);
        self.refuse_rest("deploy.resources.limits.", &limits.rest, &[]);
        if deploy.replicas.is_some_and(|count| count != 1) {
            self.refuse("deploy.replicas", "a service has one container");
        }
        self.add_each("--memory", service.mem_limit.as_ref().or(limits.memory.as_ref()));
        self.add_each("--cpus", service.cpus.as_ref().or(limits.cpus.as_ref()));
        self.add_each("--pids-limit", service.pids_limit.as_ref().or(limits.pids.as_ref()));
        self.add_each("--shm-size", &service.shm_size);
        for (name, limit) in &service.ulimits {
            match limit {
                Ulimit::Single(both) => self.add("--ulimit", format!("{name}={both}")),
                Ulimit::Both { soft, hard } => self.add("--ulimit", format!("{name}={soft}:{hard}")),
            }
        }
    }

    fn add_rights(&mut self, service: &Service) {
        self.add_each("--user", service.user.iter().filter(|user| !user.is_empty()));
        self.add_each("--group-add", &service.group_add);
        self.add_each("--cap-drop", &service.cap_drop);
        self.add_each("--cap-add", &service.cap_add);
        let mut forbids_new_privileges = false;
        for option in &service.security_opt {
            match option.split_once([':', '=']).unwrap_or((option, "true")) {
                ("no-new-privileges", "true") => forbids_new_privileges = true,
                // A container has no label of SELinux.
                ("no-new-privileges", "false") | ("label", "disable") => {}
                _ => self.refuse("security_opt", format!("{option} is not supported")),
            }
        }
        self.flag("--no-new-privileges", forbids_new_privileges);
    }
}
