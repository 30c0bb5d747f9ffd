import java.io.File;
import org.eclipse.jgit.api.Git;
import org.eclipse.jgit.transport.SshSessionFactory;
import org.eclipse.jgit.transport.ssh.jsch.JschConfigSessionFactory;
import org.eclipse.jgit.transport.sshd.SshdSessionFactory;

/** Clones, commits and pushes. Arguments: apache or jsch, URL, directory. Prints the commit. */
public class CloneAndPush {
    public static void main(String[] args) throws Exception {
        SshSessionFactory.setInstance(
                args[0].equals("jsch") ? new JschConfigSessionFactory() : new SshdSessionFactory());
        try (Git git = Git.cloneRepository().setURI(args[1]).setDirectory(new File(args[2])).call()) {
            System.out.println(git.commit().setMessage(args[0]).call().name());
            git.push().call();
        }
    }
}
