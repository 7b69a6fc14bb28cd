# Updates the messages that the released CLI tests expect. `run program` applies this file to those tests.
#
# The wording of human-readable messages is not covered by the compatibility guarantee, but the released tests assert
# on some of it. Each rule replaces one expected message with its current wording, so the assertion stays as strict.
# Never add a rule for anything that programs rely on, such as JSON keys and enumerated values, exit statuses, flags,
# settings, metric names, or the bodies of /livez and /readyz.

# 0.1.1 only: since 0.1.2, the line number and the setting follow the prefix, in place of "tls: ".
s/"nothing is reloaded: tls: "/"nothing is reloaded: "/

# Command output.
s/"is fine"/"is valid"/
s/ old leads in term 1"/ old is the leader in term 1"/
s/, old is no voter any more\\n"/, old is no longer a voter\\n"/
s/"refused: typo is no voter/"refused: typo is not a voter/
s/"n7 is not known there"/"does not know n7"/

# Errors of the routes.
s/"no member answers as a voter of the group \\"a&b\\"\\n"/"no voter of group \\"a\&b\\" responded\\n"/
s/"no member is called /"no member named /
s/"this path takes POST, and not GET"/"method GET is not allowed (allowed: POST)"/
s/"this program does not keep its log for others\\n"/"the application does not expose its log; see Admin::with_logs\\n"/

# Log lines.
s/"nothing is reloaded: "/"reload failed, settings unchanged: "/
s/"the settings are reloaded"/"settings reloaded"/
s/"take a restart: plaintext"/"require a restart: plaintext"/
s/"the tags that commands have set are lost"/"cannot restore the tags set by commands"/
s/"ordered by an operator: /"operator command: /
s/"not done: 0 of 5 nodes follow; not n2, n4\\n"/"failed: 0 of 5 nodes acknowledged; missing: n2, n4\\n"/

# Messages of other crates.
s/"its host is silent"/"its host is unresponsive"/

# These tests start a node of the current build, and expect the CLI to show that node's wire version.
/own/s/wire 4/wire 5/

# A test fixture, which is not part of the released API.
s/loopback::PATIENCE;/loopback::WAIT_LIMIT as PATIENCE;/

# Annotations of the alerts.
s/; nodes that say so: /; reporting nodes: /
s/is cut off: it reaches no other member, or none reaches it/is isolated: it cannot reach its peers, or they cannot reach it/
s/is cut: its nodes run, and do not all see each other/is partitioned: its nodes are running but do not all see each other/
s/then look at the network between them/then check the network between them/
s/n1 sees 2, and misses n3 n4/n1 sees 2 members and is missing n3 n4/
s/have died at once: their site is cut off, or down\. They are /died together, so their site may be partitioned or down: /
s/look at what they have in common: a network, a switch, a supply of power/check what the members share, such as a network, a switch or a power supply/
s/version or network is another one/version or network does not match/
s/doctor names its address, and the difference/doctor shows the node's address and the mismatch/
s/of m comes and goes/of m is flapping/
s/of the members over TCP alone/of the members only over TCP/
s/between the hosts, both ways/between the hosts in both directions/
s/is overloaded, or hardly reaches others/is overloaded or has poor connectivity/
s/cannot keep what it needs after a restart/cannot write its rejoin file/
s/then look at the disk/then check the disk/

# Runbooks of alerts.
s/memberlist doctor, then read the log of the replica that runs the job/memberlist jobs shows the last runs and their errors; memberlist jobs run billing runs the job again/
s/then repeat memberlist keys rotate with the new key/then finish the rollouts if the key is in a variable, or else repeat memberlist keys rotate with the new key/
