import java.io.File;
import java.util.List;
import org.eclipse.jgit.api.Git;
import org.eclipse.jgit.transport.PushResult;
import org.eclipse.jgit.transport.RefSpec;
import org.eclipse.jgit.transport.RemoteRefUpdate;
import org.eclipse.jgit.transport.RemoteRefUpdate.Status;
import org.eclipse.jgit.transport.SshSessionFactory;
import org.eclipse.jgit.transport.sshd.SshdSessionFactory;

/**
 * JGit's API as a command line in git's own words.
 *
 * <pre>
 * clone [--depth N] URL DIRECTORY
 * fetch origin
 * push origin REFSPEC...
 * </pre>
 *
 * The credential stands in the URL; for SSH it is in ~/.ssh/config. JGit's own command is no
 * substitute, because it exits with 0 after a refused ref.
 */
public class GitCommands {
    public static void main(String[] words) throws Exception {
        SshSessionFactory.setInstance(new SshdSessionFactory());
        List<String> arguments = List.of(words).subList(1, words.length);
        if (words[0].equals("clone")) {
            clone(arguments);
            return;
        }
        try (Git git = Git.open(new File("."))) {
            if (words[0].equals("fetch")) {
                git.fetch().setRemote(arguments.get(0)).call();
            } else if (!push(git, arguments)) {
                System.exit(1);
            }
        }
    }

    static void clone(List<String> arguments) throws Exception {
        var command = Git.cloneRepository();
        if (arguments.get(0).equals("--depth")) {
            command.setDepth(Integer.parseInt(arguments.get(1)));
            arguments = arguments.subList(2, arguments.size());
        }
        command.setURI(arguments.get(0)).setDirectory(new File(arguments.get(1))).call().close();
    }

    /** Returns whether every ref has its new value. */
    static boolean push(Git git, List<String> arguments) throws Exception {
        var refspecs = arguments.stream().skip(1).map(RefSpec::new).toList();
        boolean pushed = true;
        for (PushResult result : git.push().setRemote(arguments.get(0)).setRefSpecs(refspecs).call()) {
            for (RemoteRefUpdate update : result.getRemoteUpdates()) {
                if (update.getStatus() != Status.OK && update.getStatus() != Status.UP_TO_DATE) {
                    System.err.printf("%s: %s %s%n", update.getRemoteName(), update.getStatus(), update.getMessage());
                    pushed = false;
                }
            }
        }
        return pushed;
    }
}
